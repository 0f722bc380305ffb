"""Files, names, variables and profiles are found and merged as by Docker Compose."""

import json
import subprocess

import pytest
from click.testing import CliRunner

from swarmlet.cli.root import cli
from swarmlet.compose.up.loading.schema import split_words
from swarmlet.compose.yaml_loader import ComposeError
from tests.docker_client import PROGRAMS
from tests.unit.compose.up.temporary_projects import an_application, translated, write

COMPOSE = PROGRAMS / "docker-compose"
WEB = "services: {web: {image: web}}"
LAYERED = {
    ".env": "TAG=7\nEMPTY=from-dotenv\nPASSED=passed\nCOMPOSE_PROFILES=tools\n",
    "a.env": 'A=first\nB="${A} ${TAG}" # comment\nOWN=file\nPASSED\n',
    "b.env": "A=second\nC=${B}!\n",
    "raw.env": 'RAW="$A" # kept\n',
    "labels": "tier=web\n",
    "base/common.yaml": "services: {base: {build: {context: ., args: [TAG]}, volumes: [./conf:/conf:ro]}}",
    "compose.yaml": """
        name: My.Shop
        x-quick: &quick {init: true, read_only: true}
        services:
          web:
            !!merge <<: *quick
            extends: {file: base/common.yaml, service: base}
            image: ${COMPOSE_PROJECT_NAME}-web:${TAG}
            command: serve --colour \\#fff "a b" && ignored
            entrypoint: [init]
            env_file: [a.env, {path: missing.env, required: false}]
            environment: {OWN: own, EMPTY: "", GONE: here}
            label_file: labels
            ports: ["80:80", "53:53/udp"]
            cap_add: [NET_ADMIN]
            volumes: ["data:/data/", "./logs:/logs:z"]
            links: ["db:database"]
          db: {image: db, ports: ["5432"], networks: {default: {aliases: [a]}}}
          tool: {image: tool, profiles: [tools]}
          debug: {image: debug, profiles: [debug], env_file: missing.env}
        volumes: {data: {labels: {a: b}}}
        ---
        services: {db: {user: postgres}}
        """,
    "compose.override.yaml": """
        services:
          web:
            build: {target: dev}
            read_only: false
            entrypoint: ""
            env_file: [b.env, {path: raw.env, format: raw}]
            environment: {GONE: ""}
            ports: ["80:80", "8080:80"]
            cap_add: [NET_ADMIN, SYS_TIME]
            volumes: ["./data:/data"]
          db: {ports: !reset [], networks: {default: {aliases: [b]}}}
        volumes: {data: {driver: local}}
        """,
}


def test_later_files_and_env_files_are_merged_by_the_rules_of_compose(tmp_path):
    write(tmp_path, LAYERED)

    project = an_application(tmp_path).project

    project.findings.check()
    services = project.section("services")
    web = services["web"]
    assert [*services] == ["db", "tool", "web"]
    assert web["environment"] == {
        "A": "second",
        "B": "first 7",
        "C": "first 7!",
        "RAW": '"$A" # kept',
        "OWN": "own",
        "EMPTY": "",
        "GONE": "",
        "PASSED": "passed",
    }
    assert (web["image"], web["entrypoint"], web.get("read_only")) == ("myshop-web:7", [], None)
    assert [port["published"] for port in web["ports"]] == [80, 53, 8080]
    assert web["build"] == {
        "context": str(tmp_path / "base"),
        "dockerfile": "Dockerfile",
        "args": {"TAG": "7"},
        "target": "dev",
    }
    assert services["db"] == {
        "image": "db",
        "user": "postgres",
        "networks": {"default": {"aliases": ["a", "b"]}},
    }


@pytest.mark.integration
@pytest.mark.skipif(not COMPOSE.exists(), reason="docker-compose is not installed")
def test_docker_compose_reads_the_output_of_config_as_it_reads_the_files(tmp_path, monkeypatch):
    def judged(*flags):
        words = [COMPOSE, *flags, "config", "--format", "json"]
        found = json.loads(subprocess.run(words, env={}, capture_output=True, check=True).stdout)
        for service in found["services"].values():
            service.pop("label_file", None)
            for mount in service.get("volumes", ()):
                mount["bind"] = mount.get("bind", {})
        return found["name"], found["services"]

    write(tmp_path, LAYERED)
    monkeypatch.chdir(tmp_path)

    result = CliRunner().invoke(cli, ["compose", "config"])

    (tmp_path / "merged.yaml").write_text(result.stdout)
    assert judged("--file", "merged.yaml") == judged()


@pytest.mark.parametrize(
    ("files", "options", "name"),
    [
        ({}, {}, "my_shop2"),
        ({"compose.override.yml": "name: ${WHO:-Other}"}, {}, "other"),
        ({"compose.override.yml": "name: other", ".env": "COMPOSE_PROJECT_NAME=env"}, {}, "env"),
        ({".env": "COMPOSE_PROJECT_NAME=env"}, {"project_name": "flag"}, "flag"),
        ({".env": "COMPOSE_PROJECT_NAME=env"}, {"variables": {"COMPOSE_DISABLE_ENV_FILE": "1"}}, "my_shop2"),
        ({".env": "COMPOSE_FILE=sub/a.yml:b.yml", "sub/a.yml": WEB, "b.yml": WEB}, {}, "sub"),
        ({"a": "COMPOSE_PROJECT_NAME=a", "b": "COMPOSE_PROJECT_NAME=b"}, {"env_files": ["a", "b"]}, "b"),
        ({"a": "COMPOSE_PROJECT_NAME=a"}, {"variables": {"COMPOSE_ENV_FILES": "a"}}, "a"),
        ({"compose.override.yml": "name: other"}, {"files": ["docker-compose.yml"]}, "my_shop2"),
    ],
)
def test_the_project_name_comes_from_options_files_or_the_folder(tmp_path, files, options, name):
    write(tmp_path / "-My_Shop 2", {"docker-compose.yml": WEB, **files})

    assert an_application(tmp_path / "-My_Shop 2", **options).origin.name == name


def test_project_is_found_from_a_folder_inside_it(tmp_path):
    write(
        tmp_path, {"compose.yml": "services: {web: {image: $IMAGE}}", ".env": "IMAGE=web:1", "src/app/": ""}
    )

    application = an_application(tmp_path / "src/app")

    assert application.origin.directory == tmp_path
    assert application.project.section("services")["web"]["image"] == "web:1"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"project_name": "Shop"}, 'invalid project name "Shop"'),
        ({"files": ["other.yaml"]}, "other.yaml: no such file"),
        ({"env_files": ["other.env"]}, "other.env: no such file"),
        ({"selected": ["wbe"]}, "no such service: wbe"),
    ],
)
def test_paths_given_in_flags_must_exist(tmp_path, options, message):
    write(tmp_path, {"compose.yaml": WEB})

    with pytest.raises(ComposeError, match=message):
        an_application(tmp_path, **options)


def test_naming_a_service_selects_its_dependencies_and_enables_its_profile(tmp_path):
    text = "services: {web: {image: a}, db: {image: a}, psql: {image: a, profiles: [tools], links: [db]}}"
    write(tmp_path, {"compose.yaml": text})

    application = an_application(tmp_path, selected=["psql"])

    assert ([*application.project.section("services")], [*application.inactive]) == (["db", "psql"], ["web"])


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('a #b \'\' "c\\"d"', ["a", "#b", "", 'c"d']),
        ("a `b c` $(d e)", ["a", "`b c`", "$(d e)"]),
        ("a 2>file", ["a"]),
        ("a; b", ["a"]),
    ],
)
def test_commands_are_split_as_by_compose(text, words):
    assert split_words(text) == words


def test_files_of_secrets_and_configs_may_be_in_the_home_folder(tmp_path):
    text = """
        services: {web: {build: {secrets: [npm]}, secrets: [npm], configs: [site]}}
        secrets: {npm: {file: ~/.npmrc}}
        configs: {site: {file: ~/site.conf}}
    """
    files = {"../home/.npmrc": "token", "../home/site.conf": "listen"}
    home = tmp_path / "home"

    stack = translated(tmp_path / "shop", text, files, variables={"HOME": str(home)}).stack

    assert [spec.data for spec in (*stack.secrets, *stack.configs)] == [b"token", b"listen"]
    assert stack.builds["web"]["secrets"] == [{"source": "npm", "file": str(home / ".npmrc")}]
