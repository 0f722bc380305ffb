"""The host's firewall and the ports that the daemon passes on, with real packets: DOCKER-USER, and relays."""

import asyncio
import socket
import subprocess
import threading
import time
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
import uvloop

from swarmlet.api import pb
from swarmlet.network.netlink import namespaces
from swarmlet.network.proxy import firewall
from swarmlet.network.proxy.backends import RELAY_PORTS
from swarmlet.network.table import EndpointTable
from tests.network.namespace_hosts import (
    RESPONSE_TIMEOUT_SECONDS,
    TCP,
    UDP,
    Client,
    again,
    can_make_namespaces,
    has_ipv6,
    ip_batch,
    segment,
)
from tests.unit.node.host.node_networks import a_network

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
    pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6"),
]

PORT, TARGET = 8080, 8000
PROTOCOLS = {TCP: pb.PORT_PROTOCOL_TCP, UDP: pb.PORT_PROTOCOL_UDP}
PROGRAMS = {4: "iptables", 6: "ip6tables"}
SILENCE_SECONDS = 0.2


class Scene:
    """A daemon without overlays on "node". Its tasks are on "other", and "client" is no node."""

    def __init__(self, made, directory):
        self.segment, self.directory = made, directory
        self.node, self.other, self.client = (made.hosts[name] for name in ("node", "other", "client"))
        self._loop = uvloop.new_event_loop()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        for protocol in PROTOCOLS:
            made.serve(self.other, TARGET, protocol)
        self.start_daemon()

    def _run(self):
        namespaces.enter(self.node.namespace.path)
        self._loop.run_forever()

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def start_daemon(self):
        addresses = {"listen_address": "0.0.0.0", "node_address": self.node.address}
        self.network = replace(a_network(self.directory), **addresses)
        self.run(self.network.start())

    def close(self):
        self.run(self.network.close())
        self.run(self._loop.shutdown_default_executor())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def publish(self, *numbers, **settings):
        service = pb.ServiceEndpoints(service_id="web")
        task = service.endpoints.add(task_id="task", node_id="other", state=pb.ENDPOINT_STATE_ACTIVE)
        for protocol in PROTOCOLS.values():
            task.addresses.add(protocol=protocol, target_port=TARGET, address=self.other.address, port=TARGET)
            for number in numbers:
                service.ports.add(protocol=protocol, published_port=number, target_port=TARGET, **settings)
        nodes = {host.name: pb.NodeAddress(address=host.address) for host in (self.node, self.other)}
        self.run(
            self.network.apply(EndpointTable([service], nodes_without_overlays=nodes, publish_ipv6=True))
        )

    def iptables(self, *commands, versions=(4, 6)):
        script = "; ".join(f"{PROGRAMS[version]} {command}" for version in versions for command in commands)
        return self.shell(script)

    def shell(self, script):
        return self.node.run(lambda: subprocess.check_output(["sh", "-ec", script], text=True))

    def open_paths(self, port=PORT):
        """Returns the IP versions and protocols over which the client gets an answer from the node."""
        addresses = {4: self.node.address, 6: self.node.address6}
        return {
            (version, protocol)
            for version, address in addresses.items()
            for protocol in PROTOCOLS
            if answers(self.client, address, port, protocol)
        }

    def add_container(self):
        """Moves "client" behind the node's NAT, as an engine's container."""
        peer = f"type veth peer eth1 netns {self.client.namespace.path.name}"
        ip_batch(self.node.namespace.path.name, [f"link add gw up {peer}", "addr add 172.18.0.1/16 dev gw"])
        uplink = ["link set eth1 up", "addr add 172.18.0.2/16 dev eth1", "route add default via 172.18.0.1"]
        ip_batch(self.client.namespace.path.name, ["link set eth0 down", *uplink])
        self.shell("echo 1 >/proc/sys/net/ipv4/ip_forward")
        self.iptables("-t nat -A POSTROUTING -s 172.18.0.0/16 -j MASQUERADE", versions=[4])
        return self.client


def paths(*versions):
    return {(version, protocol) for version in versions for protocol in PROTOCOLS}


def answers(host, address, port, protocol=TCP):
    try:
        return bool(Client(host).send_request(address, port, protocol)[0])
    except ConnectionError:
        return False


def is_dropped(host, address, port, protocol):
    with host.run(
        lambda: socket.socket(type=socket.SOCK_STREAM if protocol == TCP else socket.SOCK_DGRAM)
    ) as sock:
        sock.settimeout(SILENCE_SECONDS)
        try:
            sock.connect((address, port))
            again(sock)
        except TimeoutError:
            return True
    return False


def until(condition):
    deadline = time.monotonic() + RESPONSE_TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@contextmanager
def running_scene(directory):
    with segment("node", "other", "client") as made, closing(Scene(made, directory)) as scene:
        # Each refusal of a datagram is an ICMP error.
        scene.shell("cd /proc/sys/net; echo 0 >ipv4/icmp_ratelimit; echo 0 >ipv6/icmp/ratelimit")
        yield scene


@pytest.fixture
def scene(tmp_path):
    with running_scene(tmp_path) as scene:
        yield scene


def test_docker_user_applies_by_the_clients_address_and_family(scene):
    scene.iptables("-N DOCKER-USER", "-A INPUT -j ACCEPT")
    scene.publish(PORT, PORT + 1)
    assert scene.open_paths() == paths(4, 6)

    scene.iptables(f"-A DOCKER-USER -s {scene.client.address6} -j REJECT", versions=[6])
    assert scene.open_paths() == scene.open_paths(PORT + 1) == paths(4)
    scene.iptables(f"-A DOCKER-USER -s {scene.client.address} -j REJECT", versions=[4])

    assert scene.open_paths() == set()
    assert answers(scene.other, scene.node.address, PORT) and answers(scene.other, scene.node.address6, PORT)


def test_docker_user_spares_the_host_and_its_programs(scene):
    scene.iptables("-N DOCKER-USER", "-A DOCKER-USER -j REJECT")
    scene.segment.serve(scene.node, PORT + 1)

    scene.publish(PORT, PORT + 1, PORT + 2)

    assert scene.open_paths() == scene.open_paths(PORT + 2) == set()
    assert scene.open_paths(PORT + 1) == {(4, TCP)}
    for address in ("127.0.0.1", "::1", scene.node.address, scene.node.address6):
        assert answers(scene.node, address, PORT) and answers(scene.node, address, PORT, UDP)


def test_docker_user_applies_to_a_port_on_one_address_and_in_host_mode(scene):
    scene.iptables("-N DOCKER-USER")
    scene.publish(PORT, host_ip=scene.node.address6)
    address = pb.EndpointAddress(target_port=TARGET, address=scene.other.address, port=TARGET)
    address.host_ports.add(target_port=TARGET, publish_mode=pb.PUBLISH_MODE_HOST)
    (exposed,) = scene.run(scene.network.expose(pb.Task(id="local"), [address]))
    host_port = exposed.host_ports[0].published_port
    assert (scene.open_paths(), scene.open_paths(host_port)) == (paths(6), {(4, TCP), (6, TCP)})

    scene.iptables("-A DOCKER-USER -j REJECT")

    assert scene.open_paths() == scene.open_paths(host_port) == set()


def test_a_new_port_refuses_other_hosts_until_its_rules_are_written(scene, monkeypatch):
    scene.iptables("-N DOCKER-USER", "-A DOCKER-USER -j REJECT")
    write_rules, open_paths = firewall.ProxyFirewall._write_rules, []

    def probe_and_write(self, ports, *arguments, **options):
        if ports:
            open_paths.append(scene.open_paths())
        write_rules(self, ports, *arguments, **options)

    monkeypatch.setattr(firewall.ProxyFirewall, "_write_rules", probe_and_write)

    scene.publish(PORT)

    assert open_paths and not any(open_paths)


def test_the_rules_of_input_still_apply(scene):
    scene.iptables("-N DOCKER-USER", f"-A INPUT -p udp --dport {PORT} -j REJECT")
    scene.iptables("-A DOCKER-USER -p udp -j ACCEPT", "-A INPUT -p icmp -j ACCEPT")
    scene.iptables(f"-A INPUT -p tcp --dport {PORT} -j REJECT", versions=[6])

    scene.publish(PORT)

    assert scene.open_paths() == {(4, TCP)}


def test_a_host_without_docker_user_gets_no_rules_until_it_has_the_chain(tmp_path, monkeypatch):
    monkeypatch.setattr(firewall, "REPAIR_SECONDS", 0.05)
    with running_scene(tmp_path) as scene:
        scene.publish(PORT)
        assert scene.open_paths() == paths(4, 6)
        assert not scene.shell("iptables-save; ip6tables-save") and not scene.network.errors()

        # The jump can appear after a probe's handshake, and an open connection ignores ICMP errors.
        reset = "-A DOCKER-USER -p tcp -j REJECT --reject-with tcp-reset"
        scene.iptables("-N DOCKER-USER", reset, "-A DOCKER-USER -j REJECT")
        until(lambda: not scene.open_paths())
        for damage in ("-F INPUT", "-I INPUT -j ACCEPT", "-F SWARMLET-PROXY"):
            scene.iptables(damage)
            until(lambda: not scene.open_paths())


def test_a_port_that_is_no_longer_passed_on_leaves_no_rules(scene):
    scene.iptables("-N DOCKER-USER")
    rules = scene.iptables("-S")
    scene.publish(PORT, PORT + 1)

    scene.publish(PORT)
    assert str(PORT + 1) not in scene.iptables("-S") != rules

    scene.run(scene.network.close())
    assert scene.iptables("-S") == rules


def test_a_new_daemon_removes_the_rules_of_a_killed_one(scene):
    scene.iptables("-N DOCKER-USER")
    rules = scene.iptables("-S")
    scene.publish(PORT)
    scene.shell(f"iptables-save >{scene.directory}/saved")
    scene.run(scene.network.close())
    scene.shell(f"iptables-restore <{scene.directory}/saved")

    scene.start_daemon()

    until(lambda: scene.iptables("-S") == rules)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_container_reaches_published_ports_of_other_nodes_but_no_relay(scene, protocol):
    container, other = scene.add_container(), scene.other.address
    relay, published = RELAY_PORTS[:2]
    for port in (relay, published):
        scene.segment.serve(scene.other, port, protocol)
    assert Client(container).send_request(other, relay, protocol) == ("other", scene.node.address)

    scene.publish(PORT, published)

    assert is_dropped(container, other, relay, protocol)
    assert answers(container, other, published, protocol) and answers(container, other, TARGET, protocol)
    assert answers(scene.node, other, relay, protocol)
    scene.publish(PORT)
    assert is_dropped(container, other, published, protocol)
    scene.run(scene.network.close())
    assert is_dropped(container, other, relay, protocol)


@pytest.mark.parametrize("has_left", [False, True])
def test_containers_reach_the_range_of_the_relays_once_there_are_none(scene, has_left):
    container = scene.add_container()
    scene.segment.serve(scene.other, RELAY_PORTS[0])
    scene.publish(PORT)
    ingress = pb.Network(id="ingress", spec=pb.NetworkSpec(ingress=True))
    nodes = {"other": pb.NodeAddress(address=scene.other.address, publishes_in_kernel=True)}
    table = EndpointTable([], {"ingress": ingress}, nodes, nodes_without_overlays={})

    scene.run(scene.network.clear() if has_left else scene.network.apply(table))

    assert answers(container, scene.other.address, RELAY_PORTS[0])
    assert "swarmlet" not in scene.shell("nft list tables")
