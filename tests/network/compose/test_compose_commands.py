"""The commands of `compose` beside `up`, on two hosts with engines, while the files are edited."""

import os
import socket
import subprocess

import pytest

from swarmlet.cli.images import build, exports
from swarmlet.compose.convert import Stack
from tests import docker_client
from tests.e2e.labs import running_hosts
from tests.network.lab_projects import Uploader
from tests.unit.compose.up.temporary_projects import write

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

PROJECT = """
name: shop
x-quick: &quick
  image: "base:1"
  pull_policy: never
  stop_grace_period: 20s
  deploy: {update_config: {monitor: 500ms}}
services:
  db:
    <<: *quick
    command: [sh, -c, "trap exit TERM; busybox httpd -p 80 -h /data; busybox sleep 3600 & wait"]
    volumes: ["data:/data"]
  app:
    <<: *quick
    command: sh /app.sh
    depends_on: [db]
    environment: {V: "${V:?}"}
    volumes: ["./app.sh:/app.sh:ro", "./conf:/conf:ro", "./site:/site", "log:/log"]
  migrate:
    <<: *quick
    image: "checked:1"
    command: busybox sleep 4
    profiles: [checked]
  worker:
    <<: *quick
    image: "checked:1"
    command: busybox sleep 3600
    stop_grace_period: 1s
    depends_on: {migrate: {condition: service_completed_successfully}}
    profiles: [checked]
volumes: {data: , log: }
"""
APP = """
address=$(busybox nslookup -type=a db | busybox awk '/^Name:/ {n = 1} /^Address/ && n {print $NF; exit}')
fetch() { busybox timeout 5 busybox wget -q -O - "http://$address/row"; }
[ "$1" != fetch ] || { fetch; exit; }
trap 'busybox sleep 3; fetch >/log/last; exit' TERM
busybox sleep 3600 & wait
"""
STATE = "echo $V $(busybox cat /conf /site/index)"


@pytest.fixture(scope="module")
def lab():
    with running_hosts("--managers", "1", "--workers", "1", images=["base:1"]) as lab:
        yield lab


@pytest.fixture
def compose(lab, tmp_path):
    (tmp_path / "site").mkdir()
    for name, text in {"compose.yaml": PROJECT, "app.sh": APP, ".env": "V=1"}.items():
        (tmp_path / name).write_text(text)
    edit(tmp_path, "one")

    def run(*words, **options):
        return lab.swarmlet("compose", "--project-directory", str(tmp_path), *words, timeout=180, **options)

    yield run
    run("down")


def edit(directory, text):
    for name in ("conf", "site/index"):
        (directory / name).write_text(text + "\n")


def test_run_restart_and_down_use_the_current_project_files(compose, tmp_path):
    compose("up", "db")
    compose("run", "db", "sh", "-c", "echo saved >/data/row")
    compose("down")
    assert compose("run", "app", "sh", "/app.sh", "fetch") == "saved\n"

    compose("up")
    edit(tmp_path, "two")
    (tmp_path / ".env").write_text("V=2")
    assert compose("run", "app", "sh", "-c", STATE) == "2 two two\n"
    output = compose("exec", "app", "sh", "-c", STATE, errors=True)
    assert "(app: mounted files, variables)" in output

    (tmp_path / ".env").write_text("V=1")
    compose("restart", "app")
    assert compose("exec", "app", "sh", "-c", STATE, errors=True) == "1 two two\n"

    compose("exec", "app", "busybox", "rm", "/log/last")
    compose("down")
    assert compose("run", "--no-deps", "app", "busybox", "cat", "/log/last") == "saved\n"


def test_an_images_failing_health_check_is_ignored_for_a_job_and_reported_for_a_service(lab, compose):
    dockerfile = 'FROM base:1\nHEALTHCHECK --interval=1s --retries=1 CMD ["busybox", "false"]\n'
    for host in ("manager1", "worker1"):
        engine = {"DOCKER_HOST": f"unix://{lab.directory / host / 'docker.sock'}", "DOCKER_BUILDKIT": "0"}
        command = [docker_client.program(), "build", "--tag=checked:1", "-"]
        subprocess.run(
            command, input=dockerfile.encode(), env=os.environ | engine, check=True, capture_output=True
        )

    output = compose("up", "--wait-timeout=30s", "worker", fails=True)

    assert "shop_migrate: complete" in output
    assert "the health check is the image's" in output
    assert "healthcheck: {disable: true}" in output


def test_run_builds_its_image_and_a_build_for_another_platform_does_not_replace_it(
    lab, compose, tmp_path, monkeypatch
):
    client = tmp_path / "client"
    client.mkdir()
    variables = docker_client.install(client, f"unix://{lab.directory / 'manager1/docker.sock'}")
    for name, value in {**variables, "PATH": f"{client}/bin:{os.environ['PATH']}"}.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "compose.yaml").write_text("{name: shop, services: {tool: {build: .}}}")
    for version in "12":
        (tmp_path / "Dockerfile").write_text(f"FROM base:1\nENV V={version}\n")
        assert compose("run", "--build", "tool", "sh", "-c", "echo $V") == f"{version}\n"

    (tmp_path / "Dockerfile").write_text("FROM scratch\nCOPY conf /\n")
    monkeypatch.setattr(build, "node_platforms", lambda _: ["linux/s390x"])
    monkeypatch.setattr(exports, "list_images", lambda _: [])
    builds = {"tool": {"context": str(tmp_path)}}
    stack = Stack("shop", (), (), (), (), {}, {}, builds=builds, images={"tool": "shop-tool"})
    for no_build in (False, True):
        build.build_images(None, stack, {"quiet": True, "dry_run": True, "no_build": no_build})

    local = subprocess.check_output(["docker", "inspect", "--format={{.Config.Env}}", "shop-tool"], text=True)
    assert "V=2" in local


PORTS = """
name: shop
x-quick: &quick
  image: "base:1"
  pull_policy: never
  stop_grace_period: 1s
  deploy: {update_config: {monitor: 500ms}}
services:
  app:
    <<: *quick
    command: busybox httpd -f -p 0.0.0.0:80 -h /www
    environment: {V: "${V:?}"}
    volumes: ["./www:/www:ro"]
    ports: [{target: 80, published: 8083, x-swarmlet: {source: preserve}}, "8084:80"]
  cache:
    <<: *quick
    command: busybox sleep 3600
    depends_on: {app: {condition: service_started, restart: true}}
  proxy: {<<: *quick, command: busybox sleep 3600, depends_on: [app]}
"""


def test_up_preserves_the_client_address_and_restarts_dependents_that_request_it(lab, compose, tmp_path):
    script = "#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n'; echo $REMOTE_ADDR\n"
    write(tmp_path, {"compose.yaml": PORTS, "www/cgi-bin/who": script})
    (tmp_path / "www/cgi-bin/who").chmod(0o755)
    hosts = [Uploader(node["address"].split(":")[0]) for node in lab.status().values()]
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((hosts[0].address, 8083))
        client = probe.getsockname()[0]

    def seen(port):
        return {host.first_answer("/cgi-bin/who", port) for host in hosts}

    def replaced_by(*words):
        before = {key: lab.tasks(f"shop_{key}")[0]["ID"] for key in ("app", "cache", "proxy")}
        output = compose(*words, errors=True)
        return [key for key in before if lab.tasks(f"shop_{key}")[0]["ID"] != before[key]], output

    compose("up")
    assert seen(8083) == {client}
    assert client not in seen(8084)
    port = "published=8084,target=80,source=preserve"
    lab.swarmlet("service", "update", "--no-resolve-image", "--publish-add", port, "shop_app")
    (tmp_path / ".env").write_text("V=2")

    replaced, output = replaced_by("up")

    assert (replaced, seen(8083)) == (["app", "cache"], {client})
    assert "outside the files: ports[8084].x-swarmlet.source. " in output
    assert replaced_by("restart", "app")[0] == ["app", "cache"]
    assert replaced_by("restart", "--no-deps", "app")[0] == ["app"]
    assert replaced_by("up")[0] == []
