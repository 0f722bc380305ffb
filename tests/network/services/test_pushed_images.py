"""From a laptop with only `swarmlet`, `docker` and `ssh` to running services, without a registry.

The swarm's engines are of all kinds: containerd's image store, the classic one, and Engine 20.10. One lab;
the tests run in order, and only with `-m slow`.
"""

import asyncio
import errno
import getpass
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import pytest

from swarmlet.api.errors import SwarmletError
from swarmlet.cli.images import push as image_push
from swarmlet.cli.images.archive import write_archive
from swarmlet.cli.output.screen import Display
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.lab import cluster, hosts, processes
from swarmlet.lab.loadgen import LoadGenerator
from swarmlet.util.quantities import parse_bytes
from tests import debians, docker_client
from tests.e2e.labs import running_lab
from tests.engine.engine import EngineMissing, root_file_system
from tests.network import postgres, traefik
from tests.sshd import Laptop, make_key, running_sshd

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

CONTAINERD, CLASSIC, OLD = SERVERS = ("manager1", "manager2", "manager3")
SPARE, LAPTOP = "worker1", "worker2"
WAIT_SECONDS = 240.0
PROJECT = {
    "compose.yaml": """
services:
  web:
    build: .
    image: shop
    volumes: ["./shop.conf:/etc/shop.conf:ro"]
    healthcheck:
      test: [CMD, busybox, wget, -qO-, "http://127.0.0.1/"]
      interval: 2s
    deploy: {replicas: 2}
    x-swarmlet:
      routes: ["shop.test:80"]
  worker:
    image: shop
    command: [sleep, "3600"]
    init: true
  db:
    build: database
    volumes: ["./data:/data"]
""",
    "Dockerfile": """FROM base
COPY dependencies /
RUN busybox mkdir -p /www/cgi-bin
COPY index.cgi /www/cgi-bin/
CMD ["httpd", "-f", "-p", "80", "-h", "/www"]
""",
    "index.cgi": """#!/bin/sh
version=1
body="$version $(cat /etc/shop.conf)"
printf 'Content-Type: text/plain\\r\\nContent-Length: %s\\r\\n\\r\\n%s' "${#body}" "$body"
""",
    "shop.conf": "configured\n",
    ".dockerignore": "database\n",
    "database/Dockerfile": 'FROM scratch\nADD postgres.tar /\nUSER 70:70\nCMD ["/start"]\n',
}

STACK = """
services:
  app:
    image: built-app
    command: [sleep, "3600"]
    init: true
    build:
      args: {TEXT: "a b,c=d", DEBUG: "false"}
      target: wanted
      secrets: [token, licence]
      additional_contexts: {other: "service:part"}
      labels: {tier: web}
      network: none
      shm_size: 8m
      ulimits: {nofile: {soft: 1000, hard: 2000}}
      extra_hosts: ["db:192.0.2.1"]
      dockerfile_inline: |
        FROM base AS wanted
        ARG TEXT
        ARG DEBUG
        RUN echo $$DEBUG >/debug
        COPY --from=other /part /
        RUN --mount=type=secret,id=token echo "$$TEXT $$(cat /run/secrets/token) $$(cat /part)" >/result
        RUN --mount=type=secret,id=licence cat /run/secrets/licence >/licence
        FROM base
        RUN false
  part:
    deploy: {replicas: 0}
    image: built-part
    build:
      dockerfile_inline: |
        FROM base
        RUN echo part >/part
secrets:
  token: {file: token}
  licence: {environment: LICENCE}
"""


class BuildLab:
    """A swarm, and the laptop that builds its images."""

    def __init__(self, commands, laptop):
        self.commands, self.laptop = commands, laptop
        self.lab = cluster.Lab.load(commands.directory)
        self.project = laptop.directory / "shop"

    def run(self, *words, fails=False, stdin=None):
        """A command on the laptop, in the project's folder; returns all its output."""
        done = subprocess.run(
            words,
            env=self.laptop.environment,
            cwd=self.project,
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
        output = done.stdout.decode()
        assert (done.returncode != 0) == fails, output
        assert "Traceback" not in output
        return output

    def build(self, name, dockerfile, *flags):
        self.run("docker", "build", "-q", "-t", name, *flags, "-f", "-", ".", stdin=dockerfile.encode())
        self.keep(name)

    def keep(self, name):
        """Gives the laptop's image a second tag, so that it outlives the next build of its name.

        Else containerd collects its layers during that build, which can fail with "parent snapshot does
        not exist": moby/buildkit#6521.
        """
        self.run("docker", "tag", name, f"kept:{uuid4().hex}")

    def push(self, name):
        """Returns its name in the swarm, and the bytes that were sent."""
        output = self.run("swarmlet", "image", "push", name)
        return output.splitlines()[-1], sent_bytes(output)

    def holders(self, name):
        rows = self.commands.rows("image", "ls")
        return {node for row in rows if row["Name"] == name for node in row["Nodes"].split(", ") if node}

    def on(self, node, script):
        return self.commands.lab("exec", node, "--", "sh", "-ec", script).strip()

    def until(self, response, what):
        return self.commands.until(response, what, timeout=WAIT_SECONDS)

    def remove(self, nodes, *names):
        """From all of these engines at once."""
        commands = [self.lab.command_on(node, ["docker", "rmi", *names]) for node in nodes]
        for process in [subprocess.Popen(words, env=os.environ | more) for words, more in commands]:
            process.wait()

    def remove_everywhere(self, name):
        """The daemons are stopped meanwhile: they would copy it back."""
        holders = self.holders(name)
        daemons = [pid for node in holders for pid in self.lab.daemon_pids(node)]
        processes.send(daemons, signal.SIGSTOP)
        try:
            for node in holders:
                engine = f"unix://{self.commands.directory / node / 'docker.sock'}"
                self.run("docker", "-H", engine, "rmi", name)
        finally:
            processes.send(daemons, signal.SIGCONT)
        self.until(lambda: not self.holders(name), f"{name} is gone")

    def routes(self, nodes):
        return [f"https://shop.test@{self.lab.layout.node(node).address}/" for node in nodes]

    def specs(self):
        return self.commands.swarmlet(
            "service", "inspect", "-f", "{{.Spec}}", *self.commands.swarmlet("service", "ls", "-q").split()
        )


def sent_bytes(output):
    return sum(map(parse_bytes, re.findall(r": sent (\S+);", output)))


async def change_engines(lab):
    for name, root in ((CLASSIC, lab.layout.root), (OLD, None)):
        directory = lab.layout.node(name).directory
        await lab.kill(name)
        for data in ("engine", "containerd"):
            shutil.rmtree(directory / data)
        (directory / "changes/etc/docker").mkdir(parents=True, exist_ok=True)
        (directory / "changes/etc/docker/daemon.json").write_text("{}")
        await cluster.Lab(replace(lab.layout, root=root)).start(name)
        await lab.wait_ready([name])


@pytest.fixture(scope="module")
def site():
    try:
        hosts.require()
        traefik.program()
        postgres.programs()
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    options = ("--managers=3", "--workers=2", "--hosts")
    with running_lab(*options, runtime="auto", debian=debians.CURRENT) as commands, ExitStack() as stack:
        directory = commands.directory.parent
        laptop = Laptop(directory, key := make_key(directory / "key"))
        stack.callback(laptop.disconnect)
        site = BuildLab(commands, laptop)
        commands.swarmlet("swarm", "update", "--dispatcher-heartbeat", "8s")
        commands.swarmlet("swarm", "leave", node=LAPTOP)
        commands.swarmlet("node", "rm", "--force", LAPTOP)
        commands.lab("kill", SPARE)
        asyncio.run(change_engines(site.lab))
        try:
            engine = f"unix://{commands.directory / LAPTOP / 'docker.sock'}"
            laptop.environment |= docker_client.install(directory, engine)
        except EngineMissing as reason:
            pytest.skip(str(reason))
        (directory / "bin/swarmlet").symlink_to(Path(sys.executable).with_name("swarmlet"))
        laptop.environment["PATH"] = str(directory / "bin")
        site.project.mkdir()
        urls = []
        for node in SERVERS:
            variables = f"SWARMLET_HOST={commands.directory / node / 'swarmlet.sock'}"
            port = stack.enter_context(running_sshd(directory / node, key, variables=variables))
            laptop.trust("127.0.0.1", port)
            urls.append(f"ssh://{getpass.getuser()}@127.0.0.1:{port}")
        site.run("swarmlet", "context", "create", "site", *urls)
        site.run("swarmlet", "context", "use", "site")
        site.run("docker", "import", "-", "base", stdin=root_file_system())
        (site.project / "dependencies").write_bytes(os.urandom(5_000_000))
        site.until(lambda: "Down" in commands.swarmlet("node", "ls"), "the spare node is down")
        yield site


def test_the_lab_has_three_different_kinds_of_engine(site):
    described = [site.on(node, "docker info -f '{{.ServerVersion}} {{.Driver}}'") for node in SERVERS]

    assert [each.split()[1] for each in described] == ["overlayfs", "overlay2", "overlay2"]
    assert len(set(described)) == 3


def test_an_image_runs_on_all_engine_kinds_and_its_next_version_sends_only_the_new_layer(site):
    site.build("tool", "FROM base\nCOPY dependencies /\nRUN echo 1 >/version")
    first, first_bytes = site.push("tool")
    site.build("tool", "FROM base\nCOPY dependencies /\nRUN echo 2 >/version")
    second, second_bytes = site.push("tool")

    assert first_bytes > 5_000_000 > 20_000 > second_bytes
    assert site.push("tool") == (second, 0)
    assert site.holders(first) == site.holders(second) == set(SERVERS)
    for node in SERVERS:
        assert site.on(node, f"docker run --rm --network none {second} cat /version") == "2"


def test_an_image_that_was_removed_by_hand_comes_back_from_each_kind_of_engine(site):
    name, _ = site.push("tool")
    # The layers that were not sent with it must not depend on the earlier version.
    (earlier,) = set(site.commands.swarmlet("image", "ls", "-q").split()) - {name}
    site.remove_everywhere(earlier)
    for source in SERVERS:
        others = [node for node in SERVERS if node != source]

        site.remove(others, name)

        for node in others:
            site.until(lambda node=node: site.on(node, f"docker images -q {name}"), f"it is on {node} again")
        site.until(lambda: site.holders(name) == set(SERVERS), "three copies")
        for node in others:
            assert site.on(node, f"docker run --rm --network none {name} cat /version") == "2"


@pytest.mark.parametrize("fault", ["lacks a layer", "ends early", "loses its connection"])
def test_no_engine_keeps_an_image_whose_archive_is_incomplete(site, fault, monkeypatch):
    site.build("faulty", f"FROM scratch\nCOPY dependencies /one\nCOPY dependencies /two\nLABEL a='{fault}'")
    client = GlobalOptions(host=site.commands.host, timeout_seconds=30).connect()

    def write_faulty(name, variant, _):
        parts = list(write_archive(name, variant, 1 if fault == "lacks a layer" else 0))
        yield from parts if fault == "lacks a layer" else parts[:15]
        if fault == "loses its connection":
            raise OSError(errno.EIO, "cancels the call")

    monkeypatch.setattr(image_push, "write_archive", write_faulty)
    for name in ("PATH", "DOCKER_HOST", "DOCKER_CONFIG"):
        monkeypatch.setenv(name, site.laptop.environment[name])
    with pytest.raises(CliError, match="cannot push image faulty") as refusal:
        image_push.push_local(client, "faulty", Display())
    monkeypatch.undo()

    assert fault == "loses its connection" or all(f"node {node}: " in str(refusal.value) for node in SERVERS)
    assert "faulty" not in site.commands.swarmlet("image", "ls")
    assert [site.on(node, "docker images -q swarmlet.invalid/faulty") for node in SERVERS] == ["", "", ""]


def test_a_prune_of_all_images_keeps_the_pushed_ones(site):
    before = [site.on(node, "docker images -q 'swarmlet.invalid/*'") for node in SERVERS]

    site.commands.swarmlet("system", "prune", "--all", "--force", fails=True)  # the spare node is down

    assert [site.on(node, "docker images -q 'swarmlet.invalid/*'") for node in SERVERS] == before
    assert [site.on(node, "docker ps -aq") for node in SERVERS] == ["", "", ""]


def test_an_image_for_another_platform_is_refused(site):
    site.build("foreign", "FROM scratch\nCOPY dependencies /", "--platform=linux/s390x")

    output = site.run("swarmlet", "image", "push", "foreign", fails=True)

    assert "image foreign is for linux/s390x, but the nodes are linux/" in output


def test_a_push_to_a_full_disk_reports_the_cause(site):
    site.build("large", "FROM base\nRUN echo large >/version\nCOPY dependencies /")
    # Where the daemon measures; the engine has its own mounts below.
    layers = site.commands.directory / CONTAINERD / "containerd/io.containerd.snapshotter.v1.overlayfs"
    site.on(CONTAINERD, f"mount -t tmpfs -o size=1M full {layers}")
    try:
        output = site.run("swarmlet", "image", "push", "large", fails=True)
    finally:
        site.on(CONTAINERD, f"umount {layers}")

    assert f"it must be on 3 nodes, but is on 2: node {CONTAINERD}: its disk is too full" in output
    assert site.holders(site.push("large")[0]) == set(SERVERS)


def test_a_stack_is_built_with_all_of_its_build_section_and_keeps_the_image_without_a_build(site):
    (site.project / "token").write_text("hidden")
    (site.project / ".env").write_text("LICENCE=granted")
    (site.project / "stack.yml").write_text(STACK)
    deploy = ("swarmlet", "stack", "deploy", "-c", "stack.yml", "built")

    assert "swarmlet.invalid/built-app:" in site.run(*deploy, "--build", "--dry-run")
    assert "built" not in site.commands.swarmlet("image", "ls")
    site.run(*deploy, "--build")

    assert site.commands.swarmlet("service", "exec", "built_app", "cat", "/result") == "a b,c=d hidden part\n"
    assert site.commands.swarmlet("service", "exec", "built_app", "cat", "/licence") == "granted"
    assert site.commands.swarmlet("service", "exec", "built_app", "cat", "/debug") == "false\n"
    before = site.specs()
    assert re.search("built_app.* keeps? ", site.run(*deploy))
    assert site.specs() == before
    site.run("swarmlet", "stack", "rm", "built")


def test_one_command_builds_and_deploys_a_project(site):
    traefik.use_as_router(site.commands)
    for path, text in PROJECT.items():
        (site.project / path).parent.mkdir(exist_ok=True)
        (site.project / path).write_text(text)
    (site.project / "index.cgi").chmod(0o755)
    postgres.write_image(site.project / "database/postgres.tar")

    site.run("swarmlet", "compose", "up")

    outcome = asyncio.run(LoadGenerator(site.routes(SERVERS), rate=1).once())
    assert (outcome.ok, {body.strip() for body in outcome.bodies}) == (3, {"1 configured"})
    images = {row["Name"]: row["Image"] for row in site.commands.rows("service", "ls")}
    assert images["shop_worker"] == images["shop_web"] != images["shop_db"]
    site.until(lambda: "ready to accept" in site.run("swarmlet", "service", "logs", "shop_db"), "PostgreSQL")
    query(site, "insert into rows values (7)")


def query(site, statement):
    psql = (str(postgres.programs() / "psql"), "-h", "db", "-U", "postgres", "-Atc", statement)
    return site.commands.swarmlet("service", "exec", "shop_db", *psql).strip()


def exports_since(site, start):
    """Returns how many images the laptop's engine has exported since this time."""
    period = (f"--since={start}", f"--until={time.time()}")
    return len(site.run("docker", "events", *period, "--filter=event=save").splitlines())


def test_an_unchanged_build_changes_nothing_and_exports_no_image(site):
    before, start = site.specs(), time.time()

    assert sent_bytes(site.run("swarmlet", "compose", "up")) == 0
    assert (site.specs(), exports_since(site, start)) == (before, 0)


def test_an_unchanged_build_that_no_node_has_any_more_is_exported_again(site):
    (site.project / "again.yml").write_text(
        "services: {again: {build: {dockerfile_inline: 'FROM base'}, command: [sleep, '1'], scale: 0}}"
    )
    build = ("swarmlet", "compose", "-f", "again.yml", "build", "--push")
    site.run(*build)
    (name,) = (name for name in site.commands.swarmlet("image", "ls", "-q").split() if "again" in name)
    site.remove_everywhere(name)
    start = time.time()

    site.run(*build)

    assert (site.holders(name), exports_since(site, start)) == (set(SERVERS), 1)


def test_a_build_that_fails_changes_nothing(site):
    before, images = site.specs(), site.commands.swarmlet("image", "ls", "-q")
    (site.project / "Dockerfile").write_text(PROJECT["Dockerfile"] + "RUN echo broken; false\n")
    (site.project / "shop.conf").write_text("changed\n")
    try:
        output = site.run("swarmlet", "compose", "up", fails=True)
    finally:
        for path in ("Dockerfile", "shop.conf"):
            (site.project / path).write_text(PROJECT[path])

    assert re.search("broken.*the build of service web for linux/.* failed", output, re.DOTALL)
    assert (site.specs(), site.commands.swarmlet("image", "ls", "-q")) == (before, images)


async def test_a_changed_line_sends_under_100_kb_and_fails_no_request(site):
    (site.project / "index.cgi").write_text(PROJECT["index.cgi"].replace("version=1", "version=2"))
    site.keep("shop")

    async with LoadGenerator(site.routes(SERVERS), rate=15, timeout=20) as load:
        output = await asyncio.to_thread(site.run, "swarmlet", "compose", "up")

    assert 0 < sent_bytes(output) < 100_000
    assert load.outcome.examples == []
    assert {body.split()[0] for body in load.outcome.bodies} == {"1", "2"}


def test_the_application_survives_the_loss_of_any_host_except_the_database_host(site):
    (database,) = site.commands.tasks("shop_db")
    image = next(row["Image"] for row in site.commands.rows("service", "ls") if row["Name"] == "shop_web")
    for lost in set(SERVERS) - {database["Node"]}:
        others = [node for node in SERVERS if node != lost]
        site.commands.lab("kill", lost)
        site.commands.use_live_manager()

        def has_recovered(others=others):
            tasks = [*site.commands.tasks("shop_web"), *site.commands.tasks("shop_worker")]
            return sum(task["Node"] in others for task in tasks) == 3

        site.until(has_recovered, f"all tasks run without {lost}")
        site.until(lambda o=others: asyncio.run(LoadGenerator(site.routes(o), rate=1).once()).ok == 2, "both")
        assert query(site, "select n from rows") == "7"
        assert "shop_web" in site.run("swarmlet", "service", "ls")
        root = None if lost == OLD else site.lab.layout.root
        asyncio.run(cluster.Lab(replace(site.lab.layout, root=root)).start(lost))
        site.until(lambda: site.holders(image) == set(SERVERS), f"{lost} is back")


def test_a_fourth_node_gets_an_image_for_its_task_and_the_copies_of_a_lost_node(site):
    site.commands.lab("start", SPARE)
    name, _ = site.push("tool")
    assert SPARE not in site.holders(name)

    site.commands.create("far", f"--constraint=node.hostname=={SPARE}", name, "sleep", "3600")

    assert site.holders(name) == {*SERVERS, SPARE}
    site.commands.lab("kill", CLASSIC)
    site.commands.use_live_manager()
    # An earlier test has removed one image from all nodes.
    expected = {f"{CONTAINERD}, {OLD}, {SPARE}", ""}
    site.until(
        lambda: {row["Nodes"] for row in site.commands.rows("image", "ls")} <= expected, "three copies"
    )
    site.run("swarmlet", "service", "rollback", "shop_web")


def test_a_task_whose_image_is_lost_reports_a_remedy(site):
    site.build("lost", "FROM base\nLABEL is=lost")
    name, _ = site.push("lost")
    site.remove_everywhere(name)

    site.commands.create("lost", "--detach", name, "sleep", "3600")

    site.until(
        lambda: "push it again" in site.run("swarmlet", "service", "ps", "--no-trunc", "lost"), "the error"
    )
    assert f"image {name} of lost is on no node that is up" in site.run("swarmlet", "image", "ls")
    site.push("lost")
    site.until(lambda: site.commands.tasks("lost"), "its task")


def test_a_restore_names_the_images_that_services_need(site):
    image = next(row["Image"] for row in site.commands.rows("service", "ls") if row["Name"] == "shop_web")
    backup, passphrase = site.project / "backup", site.project / "passphrase"
    passphrase.write_text("correct horse battery")
    flags = ("--passphrase-file", str(passphrase))
    site.commands.swarmlet("system", "backup", *flags, str(backup))

    output = site.commands.swarmlet("system", "restore", *flags, str(backup), node=LAPTOP, errors=True)

    assert re.search(f"image {image} of .*shop_web.* is not in the backup", output)
