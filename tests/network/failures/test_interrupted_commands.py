"""Deployments and removals that get a signal half way, on a host with an engine."""

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.e2e.labs import running_hosts
from tests.unit.compose.up.temporary_projects import commit, git

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

# db becomes healthy, and web ends, only when the test has put a file into the gate.
PROJECT = """
x-both: &both
  image: "base:1"
  environment: {V: "${V}"}
  deploy: {update_config: {monitor: 500ms}}
services:
  db:
    <<: *both
    command: busybox sleep 3600
    stop_signal: SIGKILL
    healthcheck: {test: [CMD, busybox, test, -e, "/gate/${V}"], interval: 500ms, retries: 600}
    volumes: ["data:/data", "GATE:/gate:ro"]
  web:
    <<: *both
    command:
      - sh
      - -c
      - "trap 'until [ -e /gate/end ]; do busybox sleep 1; done; exit' TERM; busybox sleep 3600 & wait"
    stop_grace_period: 5m
    depends_on: {db: {condition: service_healthy}}
    volumes: ["uploads:/uploads", "GATE:/gate:ro", CONF]
volumes: {data: , uploads: }
"""
UP = "compose up --pull never"
DEPLOY = "stack deploy --resolve-image never -c stack.yaml shop"


class Shop:
    def __init__(self, lab, directory):
        self.lab, self.folder, self.gate = lab, directory / "shop", directory / "gate"
        self.gate.mkdir()
        (self.folder / "conf").mkdir(parents=True)
        text = PROJECT.replace("GATE", str(self.gate))
        files = {
            "compose.yaml": text.replace("CONF", '"./conf:/conf:ro"'),
            "stack.yaml": text.replace(", CONF", ""),
        }
        git(self.folder, "init")
        commit(self.folder, {**files, "conf/tracked": "a", ".gitignore": "local.key"})
        (self.folder / "conf/local.key").write_text("only here")
        self.open("1", "end")

    def open(self, *names):
        for name in names:
            (self.gate / name).touch()

    @contextmanager
    def started(self, line, release="1"):
        words = [sys.executable, "-m", "swarmlet", *shlex.split(line)]
        environment = {**os.environ, "SWARMLET_HOST": self.lab.host, "V": release}
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with subprocess.Popen(words, env=environment, cwd=self.folder, text=True, **streams) as command:
            try:
                yield command
            finally:
                command.kill()

    def run(self, line, release="1", status=0):
        with self.started(line, release) as command:
            output = command.communicate()[0]
        assert command.returncode == status, output
        return output

    def releases(self):
        """Of db and web, as far as they exist."""
        names = sorted(self.lab.swarmlet("service", "ls", "--format", "{{.Name}}").split())
        shown = ("service", "inspect", "--format", "{{.Spec.TaskTemplate.ContainerSpec.Env}}")
        return re.findall(r"V=(\d)", self.lab.swarmlet(*shown, *names)) if names else []

    def until(self, *releases):
        self.lab.until(lambda: self.releases() == [*releases], f"the releases {releases}", timeout=120)

    def interrupt_removal(self, line):
        """Presses Ctrl-C while web ends, and returns the output."""
        (self.gate / "end").unlink()
        with self.started(line) as command:
            assert any("Waiting for 1 task" in each for each in command.stdout)
            command.send_signal(signal.SIGINT)
            output = command.stdout.read()
        self.open("end")
        return output


@pytest.fixture(scope="module")
def lab():
    with running_hosts("--managers", "1", images=["base:1"]) as lab:
        yield lab


@pytest.fixture
def shop(lab, tmp_path):
    shop = Shop(lab, tmp_path)
    yield shop
    shop.open("end")
    shop.run("stack rm shop")
    for row in lab.rows("volume", "ls"):
        lab.swarmlet("volume", "rm", "--node", row["Node"], row["Name"])


@pytest.mark.parametrize("line", [UP, DEPLOY])
def test_a_resumed_deployment_fails_if_a_newer_one_superseded_it(shop, line):
    shop.run(line)
    with shop.started(line, "2") as older:
        shop.until("2", "1")
        older.send_signal(signal.SIGSTOP)
        shop.open("2", "3")
        shop.run(line, "3")

        older.send_signal(signal.SIGCONT)
        output = older.communicate()[0]

    assert shop.releases() == ["3", "3"]
    assert older.returncode == 1 and re.search("by user:root on manager1 has overtaken this command", output)
    assert "All is well" in shop.run("status")


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, -signal.SIGTERM)])
def test_status_lists_an_interrupted_deployment_until_its_advice_is_followed(shop, number, status):
    shop.run(UP)
    with shop.started(UP, "2") as command:
        shop.until("2", "1")
        meanwhile = shop.lab.swarmlet("status", "--format", "{{range .Problems}}{{.Kind}}{{end}}")
        command.send_signal(number)
        output = command.communicate()[0]
    shop.open("2")
    advice = "compose -p shop up --pull never"

    assert command.returncode == status and "Not deployed: shop_web" in output and advice in output
    listed = shop.run("status", status=1)
    assert (
        "work" not in meanwhile and "by user:root on manager1 was interrupted" in listed and advice in listed
    )
    shop.run(advice, "2")
    assert shop.releases() == ["2", "2"] and "All is well" in shop.run("status")


def test_the_advice_of_an_interrupted_down_keeps_untracked_files(shop):
    shop.run(UP)

    output = shop.interrupt_removal("compose down")
    shop.run(re.search("swarmlet ([^`\n]*)", output)[1])

    (shop.folder / "conf/local.key").unlink()
    shop.run(UP)
    assert shop.run("compose exec -T web busybox cat /conf/local.key").endswith("only here")


def test_a_second_down_removes_the_volumes_of_services_that_the_first_has_removed(shop):
    line = "compose down --volumes --allow-data-loss"
    shop.run(UP)
    shop.interrupt_removal(line)

    shop.run(line)

    assert shop.lab.rows("volume", "ls") == [] and "shop" not in shop.run("network ls")
    assert "All is well" in shop.run("status")
