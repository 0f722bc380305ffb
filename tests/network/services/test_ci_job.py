"""The manual's CI job for a stack file, with good and bad releases, on hosts with engines.

One lab; the tests run in order.
"""

import asyncio
import getpass
import json
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmlet.lab import cluster
from swarmlet.lab.loadgen import LoadGenerator
from tests import docker_client
from tests.documentation import ROOT, blocks
from tests.e2e.labs import running_lab
from tests.engine.engine import EngineMissing, root_file_system
from tests.sshd import Laptop, make_key, running_sshd

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

MANAGERS, WORKER = ("manager1", "manager2", "manager3"), "worker1"
DOCKERFILE = """FROM scratch
ADD root.tar /
COPY redis-server /bin/
COPY release /www/index.html
"""
STACK = """
x-deploy: &deploy
  placement: {constraints: [node.role==worker]}
x-app: &app
  image: ${IMAGE}
  init: true
services:
  web:
    <<: *app
    command: sh -c "! busybox grep -q web /www/index.html && exec httpd -f -h /www"
    ports: ["8080:80"]
    healthcheck: {test: [CMD, busybox, wget, -qO-, "http://127.0.0.1/"], interval: 2s}
    deploy:
      <<: *deploy
      replicas: 2
      update_config: {order: start-first, failure_action: rollback}
      rollback_config: {order: start-first}
  worker:
    <<: *app
    command: sh -c "! busybox grep -q worker /www/index.html && exec sleep 3600"
    deploy: *deploy
  cron:
    <<: *app
    command: [sleep, "1"]
    deploy: {<<: *deploy, mode: replicated-job}
    x-swarmlet: {cron: "0 3 1 1 *"}
  db:
    <<: *app
    command: [redis-server]
    volumes: ["data:/data"]
    deploy: *deploy
volumes: {data: {}}
"""


class Runner:
    """A CI system's runner, which has `swarmlet` already."""

    def __init__(self, lab, laptop, urls):
        self.lab, self.environment, self.checkout = lab, laptop.environment, laptop.directory / "shop"
        texts = [block.text for block in blocks(ROOT / "docs/how-to/ci.md")]
        (set_up,) = (text.partition("swarmlet compose up")[0] for text in texts if "pipx install" in text)
        (job,) = (set_up + text for text in texts if "stack deploy" in text)
        self.script = re.sub(r"ssh://\S+", lambda _: urls.pop(0), job.replace("pipx install", ": "))

    def release(self, text, status):
        """Commits a release that breaks the service named in `text`, and returns the job's result."""
        (self.checkout / "release").write_text(text)
        commit = "git add . && git -c user.name=ann -c user.email=ann@example.invalid commit -qm release"
        done = subprocess.run(
            ["bash", "-euc", f'{commit}; rm -rf "$SWARMLET_CONFIG"\n{self.script}'],
            cwd=self.checkout,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        sys.stdout.write(done.stderr)
        assert done.returncode == status, done.stderr
        return json.loads((self.checkout / "result.json").read_text())

    def images(self):
        return {row["Name"]: row["Image"] for row in self.lab.rows("service", "ls")}


@pytest.fixture(scope="module")
def runner():
    with running_lab("--managers=3", "--workers=1", "--hosts", runtime="docker") as lab, ExitStack() as stack:
        directory = lab.directory.parent
        laptop = Laptop(directory, directory / ".ssh/id_ed25519")
        stack.callback(laptop.disconnect)
        key, checkout = make_key(directory / "key"), directory / "shop"
        checkout.mkdir()
        try:
            laptop.environment |= docker_client.install(
                directory, f"unix://{lab.directory / WORKER}/docker.sock"
            )
            (checkout / "root.tar").write_bytes(root_file_system())
        except EngineMissing as reason:
            pytest.skip(str(reason))
        (directory / "bin/swarmlet").symlink_to(Path(sys.executable).with_name("swarmlet"))
        urls = []
        for node in MANAGERS:
            variables = f"SWARMLET_HOST={lab.directory / node / 'swarmlet.sock'}"
            port = stack.enter_context(running_sshd(directory / node, key, variables=variables))
            laptop.trust("127.0.0.1", port)
            urls.append(f"ssh://{getpass.getuser()}@127.0.0.1:{port}")
        secrets = {"DEPLOY_KEY": key.read_text(), "KNOWN_HOSTS": laptop.known_hosts.read_text()}
        laptop.environment |= {"HOME": str(directory), **secrets}
        # `ssh` ignores HOME.
        laptop.config.write_text(laptop.config.read_text().replace("/known_hosts", "/.ssh/known_hosts"))
        (checkout / "Dockerfile").write_text(DOCKERFILE)
        (checkout / "redis-server").write_text("#!/bin/sh\nexec sleep 3600\n")
        (checkout / "redis-server").chmod(0o755)
        (checkout / "stack.yml").write_text(STACK)
        subprocess.run(["git", "init", "-q"], cwd=checkout, check=True)
        yield Runner(lab, laptop, urls)


def test_the_job_deploys_a_commit_under_its_name(runner):
    assert runner.release("good", 0)["Outcome"] == "succeeded"

    (row,) = runner.lab.rows("stack", "history", "shop")
    (image,) = runner.lab.rows("image", "ls")
    assert image["PushedAs"].startswith(f"shop:{row['Commit'][:7]}")
    assert row["Images"].startswith(f"{image['PushedAs']}@")


@pytest.mark.parametrize(("bad", "loses_leader"), [("web", False), ("worker", False), ("worker", True)])
async def test_a_bad_release_is_undone_and_fails_no_request(runner, bad, loses_leader):
    lab, before = runner.lab, runner.images()
    address = cluster.Lab.load(lab.directory).layout.node(WORKER).address

    def lose_leader():
        lab.until(lambda: runner.images()["shop_web"] != before["shop_web"], "the update", timeout=240)
        lab.lab("kill", lab.leader())
        lab.use_live_manager()

    async with LoadGenerator([f"http://{address}:8080/"], rate=10, timeout=20) as load:
        result, *_ = await asyncio.gather(
            asyncio.to_thread(runner.release, f"{bad} {loses_leader}", 1),
            *([asyncio.to_thread(lose_leader)] if loses_leader else []),
        )

    after = runner.images()
    assert (result["Outcome"], load.outcome.examples) == ("rolled_back", [])
    assert load.outcome.ok
    assert [name for name in after if after[name] != before[name]] == ["shop_db"]
    running = {task["Image"] for name in ("shop_web", "shop_worker") for task in lab.tasks(name)}
    assert running == {before["shop_web"]}
    assert [row["Name"] for row in result["Services"] if row["Reason"]] == [f"shop_{bad}"]
    assert "-> shop:" in lab.swarmlet("service", "history", "shop_web")
    if not loses_leader:
        lab.swarmlet("status")
