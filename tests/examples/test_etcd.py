"""examples/etcd, and NATS JetStream beside it, through every planned act on three hosts.

Each program runs twice: as one service, and as one service for each member.
"""

import re
import shlex
import time
from copy import deepcopy
from unittest import mock

import pytest
import yaml
from click.testing import CliRunner

from swarmlet.cli import root
from swarmlet.client.remote import session
from swarmlet.provision.host import Host
from tests.e2e.labs import running_hosts
from tests.engine.engine import EngineMissing
from tests.examples import images, members, story
from tests.examples.story import NODES

pytestmark = [pytest.mark.slow, pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(3600)]

CRASH_SECONDS, GAP_SECONDS = 25, 8
NATS = (
    "nats-server --jetstream --store_dir /data --http_port 8222 --name $$HOSTNAME --cluster_name c "
    "--cluster nats://0.0.0.0:6222 --routes nats://nats1:6222,nats://nats2:6222,nats://nats3:6222"
)
NATS_HAS_JOINED = (
    "test -e /tmp/up || { exec 3<>/dev/tcp/127.0.0.1/8222 && printf 'GET /healthz HTTP/1.0\\r\\n\\r\\n' >&3 "
    "&& grep -q '200 OK' <&3 && touch /tmp/up; }"
)


class Programs(story.Example):
    name = "etcd"

    def __init__(self, lab, directory):
        super().__init__(lab, directory)
        self.file = yaml.safe_load((self.folder / "compose.yaml").read_text())
        self.runs, self.clusters = members.Runs(lab), {}

    def install(self):
        """Adds the other three clusters to the example's file, with a secret and ports for the clients."""
        etcd = self.file["services"]["etcd"] | {"secrets": ["token"]}
        nats = etcd | {
            "hostname": "nats{{.Task.Slot}}",
            "environment": {},
            "command": ["sh", "-c", f"exec {NATS}"],
            "volumes": ["nats:/data"],
            "healthcheck": etcd["healthcheck"] | {"test": ["CMD", "bash", "-c", NATS_HAS_JOINED]},
        }
        self.file |= {"secrets": {"token": {"external": True}}, "volumes": {"data": {}, "nats": {}}}
        for kind, name, service, port in (
            (members.Etcd, "etcd", etcd, 2379),
            (members.Nats, "nats", nats, 4222),
        ):
            self._add(kind, name, {name: deepcopy(service)}, port, port)
            self._add(kind, f"{name} by member", self._by_member(name, service), port, port + 10_000)
        self.lab.swarmlet("secret", "create", "token", "-", stdin="first")
        self.release()

    def _by_member(self, name, service):
        text = re.sub(rf"{name}(?=\d|{{{{)", f"{name}-", yaml.safe_dump(service))
        services = {}
        for number, node in enumerate(NODES, start=1):
            member = f"{name}-{number}"
            each = services[member] = yaml.safe_load(text.replace("{{.Task.Slot}}", str(number)))
            del each["hostname"]
            each["volumes"], self.file["volumes"][member] = [f"{member}:/data"], {}
            placement = {"constraints": [f"node.hostname=={node}"]}
            each["deploy"] |= {"replicas": 1, "endpoint_mode": "dnsrr", "placement": placement}
            each["x-swarmlet"]["max_unavailable_group"] = name
            each["command"][-1] = each["command"][-1].replace("$$HOSTNAME", member)
        return services

    def _add(self, kind, name, services, target, published):
        for service in services.values():
            service["ports"] = [{"target": target, "published": published, "mode": "host"}]
        self.file["services"] |= services
        addresses = [self.hosts.layout.node(node).address for node in NODES]
        self.clusters[name] = kind({f"kv_{each}" for each in services}, published, addresses)

    def release(self, number=0, *flags, crashes=False, fails=False):
        file = deepcopy(self.file)
        for service in file["services"].values():
            service["environment"]["RELEASE"] = str(number)
            if crashes:
                program = service["command"][-1].removeprefix("exec ")
                service["command"][-1] = f"timeout --signal KILL {CRASH_SECONDS} {program}"
        (self.folder / "compose.yaml").write_text(yaml.safe_dump(file))
        return self.compose("up", "--pull", "never", *flags, fails=fails)

    def swarmlet(self, line, stdin=""):
        output = self.lab.swarmlet(*shlex.split(line), stdin=stdin, errors=True, timeout=story.WAIT_SECONDS)
        self.note(f"$ swarmlet {line}\n{output}")
        return output

    def reboot_all(self):
        """Runs the real command. Lab hosts have no sshd, so the lab does its two steps on a host."""
        names = {self.hosts.layout.node(name).address: name for name in NODES}
        ids = {row["Hostname"]: row["ID"] for row in self.lab.rows("node", "ls")}
        boots = dict.fromkeys(NODES, 0)

        def step(host, what, *_):
            name = names[host.destination.host]
            if what == "end_boot":
                self.lab.swarmlet("lab", "shutdown", name, timeout=story.WAIT_SECONDS)
                self.lab.swarmlet("lab", "start", name, timeout=story.WAIT_SECONDS)
                boots[name] += 1
            facts = {"system": "Linux", "apt": "yes", "systemd": "yes", "engine": "yes"}
            return facts | {"node": f"active,{ids[name]},lab", "boot": f"boot-{boots[name]}"}

        with (
            mock.patch.object(session, "run", lambda *_, **__: session.Completed(0, b"0 root", "")),
            mock.patch.object(Host, "_run", step),
        ):
            result = CliRunner().invoke(root.cli, ["-H", self.lab.host, "node", "reboot", "--all"])
        self.note(result.output)
        assert result.exit_code == 0 and set(boots.values()) == {1}
        return result.output

    def drain(self, node):
        self.swarmlet(f"node update --availability drain {node}")
        self.until(lambda: not self.on(node), "an empty node")

    def on(self, node):
        """The names of the members that run on a node."""
        rows = self.lab.rows("node", "ps", "--filter", "desired-state=running", node)
        return [row["Name"] for row in rows if row["CurrentState"].startswith("Running")]

    def wait_for_writes(self):
        now = time.monotonic()
        for name, cluster in self.clusters.items():
            self.until(lambda cluster=cluster: cluster.has_written_since(now), f"a write to {name}")

    def wait_until_whole(self):
        def is_whole():
            names = self.lab.swarmlet("service", "ls", "--quiet").split()
            states = self.lab.swarmlet("service", "inspect", "--format", "{{json .UpdateStatus}}", *names)
            is_rolling = '"updating"' in states or '"rollback_started"' in states
            return not is_rolling and all(len(self.on(node)) == len(self.clusters) for node in NODES)

        self.lab.until(is_whole, "all members", timeout=story.WAIT_SECONDS)

    def stored(self, cluster):
        try:
            return cluster.stored()
        except members.FAILURES as error:
            raise story.Unanswered(repr(error)) from error

    def go_through(self, act, fewest):
        """Checks that so many members of each cluster ran at least, none twice, and that no write is lost."""
        since, began = time.time(), time.monotonic()
        what = act.__name__.replace("_", " ")
        act(self)
        self.wait_until_whole()
        self.wait_for_writes()
        self.runs.read(NODES)
        for name, cluster in self.clusters.items():
            acknowledged = set(cluster.acknowledged)
            lost = acknowledged - self.until(lambda cluster=cluster: self.stored(cluster), "the writes")
            running, copies = self.runs.extremes(cluster, since)
            self.note(
                f"{what}, {name}: at least {running} members ran, the longest pause of writes was "
                f"{cluster.longest_pause(began):.1f} s, and {len(lost)} of {len(acknowledged)} are lost"
            )
            assert (running, copies, lost) == (fewest, 1, set()), f"{what}: {name}"


def update(programs):
    assert "has run for 30s" in programs.release(1)


def release_that_crashes(programs):
    programs.release(2, "--wait-timeout", "50s", crashes=True, fails=True)
    programs.compose("rollback")


def update_while_a_member_is_away(programs):
    programs.drain(NODES[2])
    output = programs.release(3, "--wait-timeout", "20s", fails=True)
    assert "is back, as at most 1 replica" in output and "To go on anyway" in output
    programs.wait_for_writes()
    programs.swarmlet(f"node update --availability active {NODES[2]}")


def new_secret(programs):
    programs.swarmlet("secret update token -", stdin="second")


def two_drains(programs):
    first, second = NODES[2], NODES[1]
    programs.drain(first)
    output = programs.swarmlet(f"node update --availability drain {second}")
    assert output.count(f"keeps running on {second}") == len(programs.clusters)
    programs.wait_for_writes()
    programs.swarmlet(f"node update --availability active {first}")
    programs.until(lambda: not programs.on(second), "the second drain")
    programs.wait_for_writes()
    programs.swarmlet(f"node update --availability active {second}")


def reboot_of_all_nodes(programs):
    assert programs.reboot_all().count("monitor time, up to 30s") == len(NODES)


def gap(programs):
    programs.lab.lab("cut", NODES[2])
    time.sleep(GAP_SECONDS)
    programs.lab.lab("heal", NODES[2])


ACTS = (
    update,
    release_that_crashes,
    update_while_a_member_is_away,
    new_secret,
    two_drains,
    reboot_of_all_nodes,
    gap,
)


def test_no_planned_act_costs_a_quorum_or_a_write(tmp_path):
    try:
        image = images.etcd_on_debian(images.EXAMPLES / "etcd/image/Dockerfile")
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_hosts("--managers", str(len(NODES)), images=()) as lab:
        programs = Programs(lab, tmp_path)
        programs.load("debian:13-slim", image, [story.BUILDER])
        output = programs.shell(programs.readme()[0].replace("compose up", "compose up --pull never"))
        assert output.count("is healthy") == len(NODES)
        programs.install()
        with members.writing(programs.clusters.values()):
            programs.wait_for_writes()
            programs.wait_until_whole()
            for act in ACTS:
                programs.go_through(act, fewest=3 if act is gap else 2)
