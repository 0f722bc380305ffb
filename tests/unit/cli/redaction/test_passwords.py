"""A project's passwords are in no dry run, history, event or error, and nowhere that a viewer can look."""

import asyncio
import base64
import itertools
import json
import re
import subprocess
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.cli.images import build
from swarmlet.control.audit import AuthoredControl
from swarmlet.control.changes.difference import Difference
from swarmlet.dashboard.actions import ACTIONS
from swarmlet.monitoring.rows import ROWS
from swarmlet.stack.redaction import Redaction
from tests.builders import a_node, a_secret
from tests.unit.cli.commands.backup_settings import SECRET, URL
from tests.unit.compose.up.temporary_projects import write
from tests.unit.dashboard.pages import the_pages

MARK = "hunter"
SHOP = """
name: shop
services:
  web:
    image: web
    env_file: web.env
    environment: {URL: "db://me:${PW}@db", PW: null, COLOUR: green}
    entrypoint: [run, "--key=${PW}"]
    command: serve --token=${PW} --phrase ${PHRASE}
    healthcheck: {test: "check -p${PW}"}
    labels: {token: "${PW}"}
    deploy: {labels: {token: "${PW}"}}
    logging: {driver: splunk, options: {splunk-token: "${PW}"}}
    volumes: ["data:/data", "share:/share"]
    networks: {back: {driver_opts: {key: "${PW}"}}}
    configs: [site, plain]
    secrets: [key]
    pre_start: [{command: "migrate ${PW}", environment: {KEY: "${PW}"}}]
    x-swarmlet:
      backup: {cron: "0 3 * * *", command: "dump -p${PW}", restore_command: "load -p${PW}"}
volumes:
  data: {labels: {token: "${PW}"}}
  share: {driver_opts: {type: cifs, device: //nas/share, o: "password=${PW}"}}
networks:
  back: {labels: {token: "${PW}"}}
configs:
  site: {content: "listen 80\\npassword ${PW}\\n", labels: {token: "${PW}"}}
  plain: {environment: TEXT}
secrets:
  key: {environment: KEY}
"""
CLEANED = """
name: shop
services:
  web:
    image: web
    environment: {URL: "db://me@db", COLOUR: blue}
    command: serve
    healthcheck: {test: check}
    labels: {token: none}
    volumes: ["data:/data"]
    configs: [site]
volumes: {data: {}}
configs:
  site: {content: "listen 80\\n"}
"""
"""Nothing in it tells that the deployed values came from elsewhere."""
FLAGS = ("--detach", "--allow-data-loss")


@pytest.fixture
def objects():
    return a_node(), a_secret("backups", SECRET.encode())


def write_version(number, text=SHOP):
    variables = {name: f"{MARK}-{name}-{number}" for name in ("PW", "TEXT", "KEY")}
    variables["PHRASE"] = f"{MARK}{number} {MARK}{number}x"
    lines = "".join(f'{name}="{value}"\n' for name, value in variables.items())
    write(Path(), {"compose.yaml": text, ".env": lines, "web.env": f"API_KEY={MARK}-file-{number}\n"})


@pytest.fixture
def shop(cluster):
    """Deployed with two sets of passwords; the files have a third."""
    # As in a daemon, so that deployments are recorded.
    cluster.fixture.control = AuthoredControl(cluster.fixture.control, pb.Author(kind="user", name="ann"))
    output_of(cluster, "swarm", "update", "--backup-to", URL, "--backup-secret", "backups")
    for number in (1, 2):
        write_version(number)
        assert_hidden(output_of(cluster, "compose", "up", *FLAGS))
    write_version(3)
    return cluster


def output_of(cluster, *words, status=0):
    result = cluster.run(*words)
    assert result.exit_code == status, result.output
    return result.output


def assert_hidden(text, where=""):
    # Bytes are in base64, which has three spellings of a word.
    encoded = [base64.b64encode(f"{' ' * shift}{MARK}".encode())[4:8].decode() for shift in range(3)]
    found = re.search(f".{{0,200}}({'|'.join([MARK, *map(re.escape, encoded)])}).{{0,50}}", text)
    assert found is None, f"{where}: {found[0]}"


def dry_runs(cluster, *words):
    formats = ((), ("--format", "json"))
    return "".join(output_of(cluster, *words, "--dry-run", "--exit-code", *f, status=2) for f in formats)


@pytest.mark.integration
def test_no_command_that_reports_on_a_project_prints_its_passwords(shop):
    for line in (
        "compose up",
        "compose -p other up",
        "compose rollback",
        "stack rollback shop",
        "service update --rollback shop_web",
        "service update --env-rm API_KEY --args other --mount-rm /share --label-rm token shop_web",
    ):
        assert_hidden(dry_runs(shop, *line.split()), line)
    for line in (
        "service history --no-trunc shop_web",
        "service history --format json shop_web",
        "service history --revision 1 shop_web",
        "service history --revision 2 shop_web",
        "compose rollback --detach",
    ):
        assert_hidden(output_of(shop, *line.split()), line)

    assert f"--token={MARK}-PW-1" in output_of(shop, "service", "inspect", "shop_web")


def test_passwords_stay_hidden_when_the_files_no_longer_use_them(shop):
    write(Path(), {"compose.yaml": CLEANED, ".env": ""})

    shown = dry_runs(shop, "compose", "up")

    assert_hidden(shown)
    assert 'Env[COLOUR]: (not shown) -> "blue"' in shown
    assert "     listen 80\n    -(not shown)\n" in shown


def test_a_stack_redacts_values_taken_from_the_shell_environment(cluster, monkeypatch):
    text = """
    services:
      web: {image: web, environment: {EMPTY: "", UNSET: null}, command: "serve ${PIN}", configs: [site]}
    configs: {site: {environment: TEXT}}
    """
    write(Path(), {"stack.yaml": text})
    deploy = ("stack", "deploy", "--detach", "-c", "stack.yaml", "shop")
    for number in (1, 2):
        for name in ("EMPTY", "UNSET", "PIN", "TEXT"):
            monkeypatch.setenv(name, f"{MARK}-{name}-{number}")
        assert_hidden(dry_runs(cluster, *deploy))
        output_of(cluster, *deploy)


def test_an_included_project_hides_the_values_of_its_own_env_file(cluster):
    part = "services: {web: {image: web, command: 'serve ${PW}'}}"
    files = {"compose.yaml": "{name: shop, include: [part/compose.yaml]}", "part/compose.yaml": part}
    write(Path(), {**files, "part/.env": f"PW={MARK}"})

    assert_hidden(dry_runs(cluster, "compose", "up"))


@pytest.mark.parametrize(
    "mistake",
    [
        """command: "serve '${PW}" """,
        """entrypoint: "run '${PW}" """,
        """healthcheck: {test: ["check ${PW}"]}""",
        """healthcheck: {test: [NONE, "${PW}"], disable: true}""",
        """environment: ["=${PW}"]""",
        """environment: {A: ["${PW}"]}""",
        """environment: {A: "{{${PW}"}""",
        """labels: "${PW}" """,
        """pre_start: [{command: "migrate '${PW}"}]""",
        """x-swarmlet: {backup: {cron: never, command: "dump ${PW}"}}""",
        """build: {context: ., args: {KEY: "${PW}"}}""",
    ],
)
def test_no_error_message_contains_a_password(cluster, monkeypatch, mistake):
    monkeypatch.setattr(build, "run_docker", lambda words, **_: subprocess.CompletedProcess(words, 1))
    write_version(1, f"name: shop\nservices:\n  web:\n    image: web\n    {mistake}\n")
    write(Path(), {"Dockerfile": "FROM scratch"})

    result = cluster.run("compose", "up", "--detach")

    assert isinstance(result.exception, SystemExit | None)
    assert_hidden(result.output)


def test_a_short_password_is_hidden_if_it_is_a_whole_value():
    settings = [Difference("Env[PIN]", None, "42"), Difference("Env[PORT]", None, "8042")]

    assert [each.new for each in Redaction({"42"}, ()).settings(settings)] == [None, "8042"]


async def all_that_the_dashboard_answers(cluster, role):
    """By request, the answers of every route that the server has, for every object."""
    view, answers = cluster.view, {}
    tables = (view.services, view.tasks, view.networks, view.secrets, view.configs, view.nodes)
    values = {"kind": list(ROWS), "id": [each.id for table in tables for each in table], "name": ["shop"]}
    service_id = cluster.service("shop_web").id
    async with the_pages(fixture=cluster.fixture) as pages:
        await pages.log_in(name="joe", role=role)
        async with pages.tab() as tab:
            answers["feed"] = await tab.until("snapshot")
            for number, (stream, key) in enumerate(
                {"events": "events", "logs": "lines", "use": "use", "plots": "plots"}.items()
            ):
                request = {"do": stream, "id": number, "of": service_id, "since": 0, "tail": 10}
                await tab.socket.send_json(request)
                answers[stream] = await tab.until(key)
        for route in pages.application.router.routes():
            pattern = route.resource.canonical
            names = re.findall(r"{(\w+)}", pattern)
            for chosen in itertools.product(*(values.get(name, ["x"]) for name in names)):
                path = pattern.format(**dict(zip(names, chosen, strict=True)))
                if route.method == "GET":
                    answers[path] = await pages.get(f"{path}?of={service_id}")
                elif route.method == "POST" and role == pb.ACCESS_ROLE_VIEWER:
                    for action in ACTIONS:
                        body = {"do": action, "id": "shop" if "stack" in action else service_id}
                        answers[f"{path} {action}"] = await pages.post(path, body)
                    await pages.log_in(name="joe", role=role)
    return {request: json.dumps(answer) for request, answer in answers.items()}


@pytest.mark.integration
def test_a_viewer_finds_no_password_on_any_route_of_the_dashboard(shop):
    def end_task(transaction):
        with transaction.edit(next(iter(transaction.view.tasks))) as task:
            task.status.state = pb.TASK_STATE_FAILED

    def answers_for(role):
        return asyncio.run_coroutine_threadsafe(
            all_that_the_dashboard_answers(shop, role), shop.loop
        ).result()

    shop.change(end_task)

    answers = answers_for(pb.ACCESS_ROLE_VIEWER)

    for request, answer in answers.items():
        assert_hidden(answer, request)
    assert '"die"' in answers["events"]
    service_id = shop.service("shop_web").id
    of_operator = answers_for(pb.ACCESS_ROLE_OPERATOR)
    for path in (f"/api/inspect/service/{service_id}", f"/api/history/{service_id}"):
        assert "API_KEY" in answers[path]
        assert MARK in of_operator[path]
