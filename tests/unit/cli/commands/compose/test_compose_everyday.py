"""The `compose` commands other than `up`, against the real Control."""

import io
import json
import subprocess
import tarfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.cli.commands.compose import tasks
from swarmlet.cli.images import build
from swarmlet.registry.pinning import PinnedImage
from tests.builders import a_node
from tests.unit.compose.up.temporary_projects import write

SHOP = """
name: shop
services:
  web: {image: web, volumes: ["shared:/shared", "outside:/outside"]}
  db: {image: db, command: serve, volumes: ["./state:/state", "/srv/wal:/wal", "own:/own"]}
volumes: {shared: , own: , outside: {external: true, name: shop_outside}}
"""
BUILDS = """
name: shop
services:
  web: {build: ./app, image: app}
  worker: {image: app}
  base: {build: {args: {A: b}}, scale: 0}
  tool: {build: {context: ./tool, additional_contexts: {common: "service:base"}}}
  proxy: {image: proxy}
  debug: {image: proxy, build: ./debug, profiles: [debug]}
"""


@pytest.fixture
def objects():
    node = a_node("one")
    node.description.volumes.names.extend(
        ["shop_dir-state", "shop_own", "shop_shared", "shop_outside", "shop_x"]
    )
    return [node]


@pytest.fixture
def shop(cluster):
    write(Path(), {"compose.yaml": SHOP})
    result = cluster.run("compose", "up")
    assert result.exit_code == 0, result.output
    return cluster


@pytest.fixture
def requests(monkeypatch):
    sent = []
    monkeypatch.setattr(tasks.Connection, "run", lambda self, *_, **__: sent.append(self._request) or 0)
    return sent


@pytest.mark.integration
def test_run_mounts_data_read_only_only_if_it_would_start_a_second_server(shop, requests):
    beside = shop.run("compose", "run", "--rm", "db", "serve", "--again")
    shop.run("compose", "run", "db", "chown", "-R", "postgres", "/state")
    shop.run("compose", "run", "--allow-data-loss", "db", "serve")
    shop.run("compose", "stop", "db")
    shop.run("compose", "run", "db")

    assert [each.read_only_data for each in requests] == [True, False, False, False]
    assert "a second server beside shop_db: volume shop_dir-state" in beside.stderr
    assert requests[3].spec.command == ["serve"]


@pytest.mark.parametrize(
    ("mounts", "flags", "runs", "is_named"),
    [
        (["/data"], [], False, True),
        (["/data", "./init:/init"], [], False, True),
        (["/data"], ["--allow-data-loss"], True, False),
        (["own:/data"], [], True, False),
        (["/data", "own:/rows"], [], True, True),
        (["/app/data", "./init:/app"], [], True, True),
        (["/data", "/srv/rows:/rows"], [], True, True),
        (["/app/data", "/srv/app:/app:ro"], [], True, True),
        (["/data", "/etc/localtime:/etc/localtime:ro"], [], False, True),
    ],
)
def test_run_does_not_substitute_an_empty_volume_for_an_anonymous_one_from_volumes_from(
    cluster, requests, mounts, flags, runs, is_named
):
    services = {
        "db": {"image": "db", "volumes": mounts},
        "backup": {"image": "tar", "profiles": ["tools"], "volumes_from": ["db"]},
    }
    content = {"name": "shop", "services": services, "volumes": {"own": {}}}
    content["x-swarmlet"] = {"files": ["./init"]} if len(mounts) > 1 and "init" in mounts[1] else {}
    write(Path(), {"compose.yaml": json.dumps(content), "init/schema.sql": ""})
    deployed = cluster.run("compose", "up")
    assert deployed.exit_code == 0, deployed.output

    result = cluster.run("compose", "run", *flags, "backup", "tar")

    assert len(requests) == runs, result.output
    assert ("cannot share the anonymous volume of shop_db" in result.stderr) is is_named


def test_run_names_the_files_that_the_node_has_not_updated(shop, monkeypatch):
    def start(_connection, on_start):
        report.conflicts.append("page")
        report.conflict_count = 1
        on_start()
        return 0

    (node,) = shop.view.nodes
    node.description.engine.runtime = "docker"
    node.description.volumes.keeps_folders = True
    report = node.description.volumes.folders.add(name="shop_dir-site")
    write(Path(), {"compose.yaml": SHOP.replace("shared:/shared", "./site:/site"), "site/page": "new"})
    monkeypatch.setattr(tasks.Connection, "run", start)

    result = shop.run("compose", "run", "web", "ls")

    assert "NOT updated in volume shop_dir-site on one, because a task has written" in result.stderr


def test_a_read_only_run_writes_to_no_volume_or_path(shop):
    request = pb.RunTaskRequest(reference="shop_db", spec=pb.ExecSpec(command=["sh"]), read_only_data=True)

    task = shop.fixture.control.runs._build_task(shop.view, request, "task", "")

    assert [mount.read_only for mount in task.spec.container_spec.mounts] == [True] * 3


def test_exec_needs_a_running_replica(shop, requests):
    assert shop.run("compose", "exec", "-T", "--index", "1", "web", "ls", "-l").exit_code == 0
    assert "web.2 is not running" in shop.run("compose", "exec", "--index", "2", "web", "ls").stderr
    assert [(each.spec.command, each.spec.stdin, each.spec.tty) for each in requests] == [
        (["ls", "-l"], True, False)
    ]


@pytest.mark.parametrize(("flags", "has_tty"), [([], True), (["--tty=false"], False), (["-T"], False)])
def test_exec_at_a_terminal_gets_a_tty_unless_a_flag_turns_it_off(monkeypatch, flags, has_tty):
    terminal = SimpleNamespace(isatty=lambda: True)
    monkeypatch.setattr(tasks, "sys", SimpleNamespace(stdin=terminal, stdout=terminal))

    given = tasks.exec_command.make_context("exec", [*flags, "web", "ls"]).params

    assert tasks._with_tty(given)["tty"] is has_tty


def test_down_deletes_only_the_projects_own_volumes_and_only_when_confirmed(shop):
    shop.run("service", "create", "-d", "--name=other", "--replicas=0", "--mount=src=shop_shared,dst=/a", "a")
    (node,) = shop.view.nodes
    shop.fixture.agents.answers[node.id] = [pb.AgentAnswer(volume=pb.VolumeAnswer(is_done=True))]
    before = shop.versions()

    refused = shop.run("compose", "down", "-v")
    assert (refused.exit_code, shop.versions()) == (1, before)
    assert "the data in volume shop_own on one would be deleted" in refused.stderr
    result = shop.run("compose", "down", "-v", "--allow-data-loss")

    assert result.exit_code == 0, result.output
    assert [call.volume.name for _, call in shop.fixture.agents.asked] == ["shop_own"]
    assert "Keeping volumes shop_dir-state, shop_outside, shop_shared" in result.stdout
    assert "is not deployed" in shop.run("compose", "down", "-v").stderr


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("run -d web sh", "a one-off task ends with this command"),
        ("run -p 80:80 web", "set it in the file"),
        ("up -f a.yml", "swarmlet compose -f ... up"),
        ("kill", "swarmlet compose stop"),
    ],
)
def test_unsupported_compose_usage_gets_a_hint(cluster, line, hint):
    assert hint in cluster.run("compose", *line.split()).stderr


@pytest.mark.parametrize(
    ("key", "built"), [("worker", ["web"]), ("tool", ["base", "tool"]), ("proxy", []), ("debug", ["debug"])]
)
def test_up_of_one_service_runs_the_builds_that_it_needs(cluster, monkeypatch, key, built):
    write(Path(), {"compose.yaml": BUILDS})
    seen = {}

    def build_images(_client, stack, _given):
        seen.update({each: build._with_images(each, stack) for each in build._build_order(stack.builds)})
        return set()

    monkeypatch.setattr("swarmlet.cli.commands.stack.deploy.build_images", build_images)

    assert cluster.run("compose", "up", key).exit_code == 0
    assert list(seen) == built
    if key == "tool":
        assert seen["base"]["context"] == str(Path.cwd())
        assert seen["tool"]["additional_contexts"] == {"common": "docker-image://shop-base"}


@pytest.mark.parametrize(
    "web",
    [
        "{image: web, pre_start: [{image: app}]}",
        "{image: web, x-swarmlet: {pre_start: [{command: check}, {image: 'app:latest'}]}}",
        "{image: 'app:latest'}",
    ],
)
def test_up_of_one_service_builds_every_image_that_the_service_refers_to(cluster, monkeypatch, web):
    write(Path(), {"compose.yaml": f"name: shop\nservices: {{web: {web}, app: {{build: ., image: app}}}}"})
    built = []
    monkeypatch.setattr(
        "swarmlet.cli.commands.stack.deploy.build_images",
        lambda _client, stack, _given: built.extend(stack.builds) or set(),
    )

    result = cluster.run("compose", "up", "--dry-run", "web")

    assert built == ["app"], result.output


def test_completion_offers_the_services_of_the_files(cluster):
    write(Path(), {"compose.yaml": SHOP})
    line = {"_SWARMLET_COMPLETE": "bash_complete", "COMP_WORDS": "swarmlet compose exec w", "COMP_CWORD": "3"}

    assert cluster.run(env=line).stdout == "plain,web\n"


def test_build_builds_the_named_service_and_pushes_nothing(cluster, monkeypatch):
    write(Path(), {"compose.yaml": BUILDS})
    calls = []
    monkeypatch.setattr(
        "swarmlet.cli.commands.compose.group.build_images",
        lambda _, stack, given: calls.append((stack.builds, given)),
    )

    assert cluster.run("compose", "build", "--no-cache", "tool").exit_code == 0

    ((builds, given),) = calls
    assert {key: each["no_cache"] for key, each in builds.items()} == {"tool": True, "base": True}
    assert given["dry_run"]


def test_pull_fails_if_a_tag_has_a_newer_image_and_changes_nothing(shop, monkeypatch):
    before = shop.versions()
    assert shop.run("compose", "pull").exit_code == 0
    shop.runtime = "docker"
    newer = lambda images: {image: PinnedImage(f"{image}@sha256:1") for image in images}  # noqa: E731
    monkeypatch.setattr("swarmlet.cli.images.resolve.pin_all", newer)

    result = shop.run("compose", "pull", "web")

    assert (result.exit_code, shop.versions()) == (1, before)
    assert '"swarmlet compose up --pull always" deploys web@sha256:1' in result.stderr


def test_pull_fails_if_the_registry_is_unreachable(shop, monkeypatch):
    shop.runtime = "docker"
    away = lambda images: {i: PinnedImage(f"{i}:latest", reason="away", is_unreachable=True) for i in images}  # noqa: E731
    monkeypatch.setattr("swarmlet.cli.images.resolve.pin_all", away)

    result = shop.run("compose", "pull", "web")

    assert result.exit_code == 1
    assert "cannot tell whether service shop_web has a newer image: away" in result.stderr
    assert shop.run("compose", "pull", "--ignore-pull-failures").exit_code == 0


def test_cp_makes_no_setuid_or_setgid_file(shop, monkeypatch):
    def send_archive(_connection, file):
        with tarfile.open(fileobj=file, mode="w") as archive:
            member = tarfile.TarInfo("./tool")
            member.mode, member.size = 0o6755, 4
            archive.addfile(member, io.BytesIO(b"data"))
        return 0

    monkeypatch.setattr(tasks.Connection, "run", send_archive)

    assert shop.run("compose", "cp", "web:/bin/tool", "copy").exit_code == 0
    assert (Path("copy").stat().st_mode & 0o6100, Path("copy").read_text()) == (0o100, "data")


def test_cp_takes_a_relative_path_from_the_current_folder_whatever_cdpath_says(shop, monkeypatch):
    write(Path(), {"conf/app.ini": "mine", "projects/conf/app.ini": "another project's"})
    monkeypatch.setenv("CDPATH", str(Path("projects").absolute()))
    monkeypatch.setattr(tasks, "_running", lambda *_: ["task"])
    copied = []

    def receive_archive(_connection, file):
        with tarfile.open(fileobj=file) as archive:
            copied.append(archive.extractfile("./app.ini").read())
        return 0

    monkeypatch.setattr(tasks.Connection, "run", receive_archive)

    result = shop.run("compose", "cp", "conf/app.ini", "web:/etc")

    assert (result.stderr, copied) == ("", [b"mine"])


def test_run_accepts_volumes_but_writes_nothing_on_the_client_machine(shop, requests):
    Path("seed.sql").write_text("rows")

    refused = shop.run("compose", "run", "-v", "./out:/out", "web", "ls")
    shop.run("compose", "run", "-v", "./seed.sql:/seed.sql:ro", "-v", "own:/own", "-l", "a=b", "web", "ls")

    assert "add :ro to send the files" in refused.stderr
    (container,) = (each.service_spec.task_template.container_spec for each in requests)
    assert shop.view.configs.get(container.configs[0].config_id).spec.data == b"rows"
    assert (container.mounts[-1].source, container.labels["a"]) == ("shop_own", "b")


def test_listing_commands_accept_the_flags_of_docker_compose(shop):
    assert shop.run("compose", "--ansi", "never", "ls", "-a", "-q").stdout == "shop\n"
    assert shop.run("compose", "ps", "--services").stdout == "db\nweb\n"
    assert shop.run("compose", "config", "--networks").stdout == "default\n"


def test_down_lists_the_paths_that_it_keeps_and_projects_with_other_names(shop):
    assert "Deployed under other names: shop" in shop.run("compose", "-p", "renamed", "down").stderr
    assert "Keeping the node's path /srv/wal" in shop.run("compose", "down").stdout


def test_start_names_a_service_that_is_scaled_to_zero(shop):
    shop.run("service", "scale", "-d", "shop_web=0")

    assert "shop_web is scaled to 0" in shop.run("compose", "start").stderr


def test_a_build_for_another_platform_leaves_the_local_images_alone(cluster, monkeypatch):
    write(Path(), {"compose.yaml": BUILDS, "tool/Dockerfile": "FROM shop-base"})
    builds = {}

    def run_docker(arguments, **_):
        if arguments[0] == "build":
            builds[next(each for each in arguments if each.startswith("--tag="))[6:]] = arguments
        status = int(arguments[0] == "image" and arguments[-1] not in builds)
        return subprocess.CompletedProcess(arguments, status, b"linux/arm64\n")

    monkeypatch.setattr(build, "run_docker", run_docker)
    monkeypatch.setattr(build, "node_platforms", lambda _: ["linux/amd64"])
    monkeypatch.setattr(build, "push_builds", lambda *_: {})

    assert cluster.run("compose", "build", "--quiet", "tool").exit_code == 0

    assert list(builds) == ["shop-base:latest-linux-amd64", "shop-tool:latest-linux-amd64"]
    contexts = {
        f"--build-context={name}=docker-image://shop-base:latest-linux-amd64"
        for name in ("common", "shop-base")
    }
    assert contexts <= set(builds["shop-tool:latest-linux-amd64"])


def test_a_build_gets_arguments_with_their_values_and_secrets_outside_its_command_line(cluster, monkeypatch):
    compose = """
    name: shop
    services:
      web:
        build:
          args: {DEBUG: "${DEBUG}", HOME: /app, DOCKER_HOST: "tcp://build.invalid", LICENCE: basic}
          secrets: [licence]
    secrets: {licence: {environment: LICENCE}}
    """
    write(Path(), {"compose.yaml": compose, ".env": "DEBUG=false\nLICENCE=secret\n"})
    monkeypatch.setenv("HOME", "/home/ann")
    monkeypatch.delenv("DOCKER_HOST", raising=False)
    monkeypatch.delenv("DEBUG", raising=False)
    builds = []

    def run_docker(arguments, env=None, **_):
        if arguments[0] == "build":
            builds.append((arguments, env))
        return subprocess.CompletedProcess(arguments, 0, b"linux/amd64\n")

    monkeypatch.setattr(build, "run_docker", run_docker)
    monkeypatch.setattr(build, "node_platforms", lambda _: ["linux/amd64"])
    monkeypatch.setattr(build, "push_builds", lambda *_: {})

    assert cluster.run("compose", "build", "--quiet").exit_code == 0

    ((arguments, environment),) = builds
    assert {each.removeprefix("--build-arg=") for each in arguments if "--build-arg" in each} == {
        "DEBUG=false",
        "HOME=/app",
        "DOCKER_HOST=tcp://build.invalid",
        "LICENCE=basic",
    }
    assert (environment.get("DEBUG"), environment["LICENCE"]) == (None, "secret")
    assert (environment["HOME"], environment.get("DOCKER_HOST")) == ("/home/ann", None)
