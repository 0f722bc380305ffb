"""What tasks must not reach, with real packets between two hosts: one lab for all tests, in file order."""

import json
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import docker
import pytest
from dnslib import RCODE, RR, A, DNSRecord

from swarmlet.api import networks
from swarmlet.lab import cluster
from swarmlet.network.netlink.namespaces import Namespace
from tests.e2e.labs import Commands, running_hosts

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(300)]

IMAGE = "isolation-test:1"
MANAGER, WORKER = "manager1", "worker1"
ON_WORKER = ("b", "confined", "bridged")
ADMIN, TARGET, PUBLISHED = 80, 81, 7002
SERVERS = f"httpd -p {ADMIN} -h /etc && exec httpd -f -p {TARGET} -h /etc"
SUBNET = "{{(index .IPAM.Config 0).Subnet}}"
INGRESS_VNI = 4096
NAMESERVER = "127.0.0.53"
SILENCE_SECONDS, RESPONSE_TIMEOUT_SECONDS = 1.0, 20.0


@dataclass
class IsolationLab:
    """`a` runs on the manager; all other services on the worker, whose nameserver is a mock."""

    commands: Commands
    queries: list[str] = field(default_factory=list)
    """The names that the mock was asked for."""

    def on(self, node: str, *command: str) -> str:
        return self.commands.lab("exec", node, "--", *command).strip()

    def file(self, node: str, path: str) -> Path:
        """As the host sees it, also while it has no daemon."""
        engine = self.commands.directory / node / "docker.sock"
        with socket.socket(socket.AF_UNIX) as asking:
            asking.connect(str(engine))
            pid = int.from_bytes(asking.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)[:4], "little")
        return Path(f"/proc/{pid}/root{path}")

    def container(self, service: str) -> dict[str, Any]:
        url = f"unix://{self.commands.directory / node_of(service) / 'docker.sock'}"
        with docker.APIClient(url, version="auto") as engine:
            label = f"com.docker.swarm.service.name={service}"
            (found,) = engine.containers(filters={"label": label, "status": "running"})
            return engine.inspect_container(found["Id"])["NetworkSettings"]

    def address(self, service: str, network: str = "ingress") -> str:
        return self.container(service)["Networks"][network]["IPAddress"]

    def inside(self, service: str) -> Path:
        return self.file(node_of(service), self.container(service)["SandboxKey"])

    def nft(self, service: str, commands: str) -> str:
        """Runs the host's nft in the task's network. This machine's may be too old to read the sets there."""
        sandbox = self.container(service)["SandboxKey"]
        return self.on(node_of(service), "nsenter", f"--net={sandbox}", "nft", commands)

    def neighbour(self) -> Path:
        """A namespace on the ingress network that has no rules of its own: that of the worker's bridge."""
        (found,) = self.file(WORKER, "/run/netns").glob(f"*-{INGRESS_VNI}")
        return found

    def host_address(self, node: str) -> str:
        return cluster.Lab.load(self.commands.directory).layout.node(node).address

    def resolve(self, service: str, name: str) -> int | None:
        """The response code; None if nobody answers."""
        with socket_in(self.inside(service), socket.SOCK_DGRAM) as asking:
            asking.settimeout(RESPONSE_TIMEOUT_SECONDS)
            asking.connect((networks.ENGINE_RESOLVER, 53))
            try:
                asking.send(DNSRecord.question(name).pack())
                return DNSRecord.parse(asking.recv(4096)).header.rcode
            except ConnectionRefusedError, TimeoutError:
                return None


def node_of(service: str) -> str:
    return MANAGER if service == "a" else WORKER


def socket_in(namespace: Path, kind: socket.SocketKind = socket.SOCK_STREAM) -> socket.socket:
    with closing(Namespace(namespace)) as inside:
        return inside.call(lambda: socket.socket(socket.AF_INET, kind))


def run_in(namespace: Path, *command: str) -> str:
    return subprocess.check_output(["nsenter", f"--net={namespace}", *command], text=True)


def connects(namespace: Path, address: str, port: int, seconds: float = RESPONSE_TIMEOUT_SECONDS) -> bool:
    with socket_in(namespace) as asking:
        asking.settimeout(seconds)
        return asking.connect_ex((address, port)) == 0


def is_shut(namespace: Path, address: str, port: int) -> bool:
    return not connects(namespace, address, port, SILENCE_SECONDS)


@contextmanager
def mock_nameserver(site: IsolationLab) -> Iterator[None]:
    """The worker's only nameserver from the next start of its daemon. It knows every name."""
    settings = site.commands.directory / "resolv.conf"
    settings.write_text(f"nameserver {NAMESERVER}\n")
    site.on(WORKER, "mount", "--bind", str(settings), "/etc/resolv.conf")
    (daemon,) = cluster.Lab.load(site.commands.directory).daemon_pids(WORKER)
    ended = threading.Event()

    def serve() -> None:
        while not ended.is_set():
            try:
                packet, client = listener.recvfrom(4096)
            except TimeoutError:
                continue
            query = DNSRecord.parse(packet)
            site.queries.append(str(query.q.qname))
            reply = query.reply()
            reply.add_answer(RR(query.q.qname, rdata=A("192.0.2.1")))
            listener.sendto(reply.pack(), client)

    with socket_in(Path(f"/proc/{daemon}/ns/net"), socket.SOCK_DGRAM) as listener:
        listener.bind((NAMESERVER, 53))
        listener.settimeout(0.5)
        serving = threading.Thread(target=serve)
        serving.start()
        try:
            yield
        finally:
            ended.set()
            serving.join()


@pytest.fixture(scope="module")
def site() -> Iterator[IsolationLab]:
    with running_hosts("--managers", "1", "--workers", "1", images=[IMAGE]) as commands:
        made = IsolationLab(commands)
        # Tasks stay where they are while a daemon is down.
        commands.swarmlet("swarm", "update", "--dispatcher-heartbeat", "60s")
        with mock_nameserver(made):
            commands.kill_daemon(WORKER)
            commands.lab("start", WORKER)
            create_services(commands)
            yield made


def create_services(commands: Commands) -> None:
    overlay = ("network", "create", "-d", "overlay")
    commands.swarmlet(*overlay, "--internal", "--attachable", "--opt", f"{networks.MTU_OPTION}=1400", "shut")
    commands.swarmlet("network", "create", "-d", "bridge", "--scope", "swarm", "local")
    services = {
        "a": ("-p", f"7001:{TARGET}"),
        "b": ("-p", f"{PUBLISHED}:{TARGET}", "--network", "shut"),
        "confined": ("--network", "shut"),
        "bridged": ("--network", "shut", "--network", "local"),
    }
    for name, options in services.items():
        place = ("--constraint", f"node.hostname=={node_of(name)}")
        commands.create(name, "-d", *options, *place, IMAGE, "sh", "-c", SERVERS)
    commands.until(lambda: all(map(commands.tasks, services)), "all tasks run", timeout=120)


def test_a_worker_reports_which_network_is_ingress_and_which_are_attachable(
    site: IsolationLab,
) -> None:
    path = cluster.Lab.load(site.commands.directory).layout.node(WORKER).docker_socket
    with docker.APIClient(f"unix://{path}", version="auto") as client:
        listed = {each["Name"]: each for each in client.networks()}
        for name, flags in (("ingress", (True, False)), ("shut", (False, True))):
            for shown in (listed[name], client.inspect_network(name)):
                assert (shown["Ingress"], shown["Attachable"]) == flags


def assert_tasks_are_isolated(site: IsolationLab) -> None:
    b = site.address("b")
    site.commands.until(lambda: connects(site.neighbour(), b, TARGET), "the task listens")
    assert connects(site.inside("a"), site.host_address(MANAGER), PUBLISHED)
    assert connects(site.inside("b"), b, ADMIN)
    assert connects(site.inside("confined"), site.address("b", "shut"), ADMIN)

    assert is_shut(site.neighbour(), b, ADMIN)
    assert is_shut(site.inside("a"), b, ADMIN)
    assert is_shut(site.inside("a"), b, TARGET)


def test_on_the_ingress_network_only_the_mesh_reaches_a_task_and_only_its_published_ports(
    site: IsolationLab,
) -> None:
    assert_tasks_are_isolated(site)


def test_a_tasks_other_addresses_are_unreachable_from_the_ingress_network(site: IsolationLab) -> None:
    private = site.address("b", "shut")
    run_in(site.neighbour(), "ip", "route", "add", private, "via", site.address("b"))

    try:
        assert is_shut(site.neighbour(), private, ADMIN)
        assert is_shut(site.neighbour(), private, TARGET)
    finally:
        run_in(site.neighbour(), "ip", "route", "del", private)


def assert_only_tasks_with_a_way_out_get_outside_names(site: IsolationLab) -> None:
    site.commands.until(
        lambda: all(site.resolve(service, "b") == RCODE.NOERROR for service in ON_WORKER),
        "names are answered",
    )
    site.queries.clear()

    assert site.resolve("confined", "secret.example.test") == RCODE.SERVFAIL
    assert site.resolve("b", "b.example.test") == RCODE.NOERROR
    assert site.resolve("bridged", "bridged.example.test") == RCODE.NOERROR
    assert set(site.queries) == {"b.example.test.", "bridged.example.test."}


def test_a_task_with_only_internal_networks_cannot_resolve_external_names(site: IsolationLab) -> None:
    assert_only_tasks_with_a_way_out_get_outside_names(site)


def test_the_mtu_option_sets_the_underlay_path_mtu(site: IsolationLab) -> None:
    shown = run_in(site.inside("confined"), "ip", "-json", "link", "show", "eth0")

    assert json.loads(shown)[0]["mtu"] == 1350


@pytest.mark.parametrize(
    "rule",
    [
        "-p tcp --syn -d 172.16.0.0/12 -j DROP",
        f"-p tcp -d BRIDGE --dport {PUBLISHED} -j REJECT",
        "-p tcp -s BRIDGE -j DROP",
    ],
)
def test_a_firewall_rule_that_blocks_a_port_under_docker_blocks_it_here_too(
    site: IsolationLab, rule: str
) -> None:
    subnet = site.on(WORKER, "docker", "network", "inspect", "-f", SUBNET, networks.GATEWAY_BRIDGE)
    words = rule.replace("BRIDGE", subnet).split()
    here, worker = Path("/proc/self/ns/net"), site.host_address(WORKER)
    site.on(WORKER, "iptables", "-I", "DOCKER-USER", *words)

    try:
        site.commands.until(lambda: is_shut(here, worker, PUBLISHED), "it is shut", timeout=15)
        assert connects(here, site.host_address(MANAGER), PUBLISHED)
    finally:
        site.on(WORKER, "iptables", "-D", "DOCKER-USER", *words)
    assert connects(here, worker, PUBLISHED)


def test_the_dns_fallback_resolves_no_external_names_on_internal_networks(site: IsolationLab) -> None:
    site.commands.kill_daemon(WORKER)

    assert_only_tasks_with_a_way_out_get_outside_names(site)


def test_names_are_answered_after_a_daemon_crashed_right_after_its_start(site: IsolationLab) -> None:
    def redirects() -> set[str]:
        return {site.nft(service, "list table ip swarmlet_asked") for service in ON_WORKER}

    before = redirects()
    site.commands.lab("start", WORKER)
    site.commands.until(lambda: redirects().isdisjoint(before), "queries go to the new daemon")

    site.commands.kill_daemon(WORKER)

    assert_only_tasks_with_a_way_out_get_outside_names(site)


def test_tasks_that_an_earlier_version_started_are_isolated_too(site: IsolationLab) -> None:
    (file,) = (site.commands.directory / WORKER).glob("*/worker/attachments.json")
    records = json.loads(file.read_text())
    joined = [{**each, "asks_others": True} for each in records["joined"]]
    file.write_text(json.dumps({"networks": records["networks"], "joined": joined}))
    # With its copy: the daemon may have been killed while it rewrote the table.
    for table in ("swarmlet_isolation", "swarmlet_isolation_copy"):
        site.nft("b", f"add table ip {table}; delete table ip {table}")
    assert connects(site.neighbour(), site.address("b"), ADMIN)

    site.commands.lab("start", WORKER)

    site.commands.until(lambda: is_shut(site.neighbour(), site.address("b"), ADMIN), "the port is shut")
    assert_tasks_are_isolated(site)
    assert_only_tasks_with_a_way_out_get_outside_names(site)


def test_an_unpublished_port_is_blocked_in_a_task_that_keeps_running(site: IsolationLab) -> None:
    b = site.address("b")

    site.commands.swarmlet("service", "update", "-d", "--publish-rm", str(TARGET), "b")

    site.commands.until(lambda: is_shut(site.neighbour(), b, TARGET), "the port is shut")
