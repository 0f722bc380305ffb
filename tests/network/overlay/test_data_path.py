"""Three hosts that WireGuard joins, one of them behind a NAT. The tests share them, and run in file order."""

import asyncio
import json
import select
import shutil
import socket
import subprocess
import threading
import urllib.request
from collections import Counter
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from swarmlet.lab.cluster import Lab
from swarmlet.lab.hostinit import Plan
from swarmlet.network.netlink.namespaces import Namespace
from tests import host_files
from tests.e2e.labs import running_hosts
from tests.network.overlay.overlay_lab import IMAGE, OverlayLab

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

MANAGER, WORKER, BEHIND_NAT = NODES = "manager1", "worker1", "worker2"
TUNNEL = {name: f"10.88.0.{number}" for number, name in enumerate(NODES, 1)}
WIREGUARD_PORT, VXLAN_PORT = 51820, 4789
_ALL_PROTOCOLS = 3

NAT = """
ip netns add router
ip link set eth0 netns router
ip link add eth0 type veth peer lan netns router
ip address add 172.30.9.2/24 dev eth0; ip link set eth0 up
ip -n router address add 172.30.9.1/24 dev lan; ip -n router link set lan up
ip -n router address add {address}/24 dev eth0; ip -n router link set eth0 up
ip route add default via 172.30.9.1
nsenter --net=/run/netns/router sh -ec '
  echo 1 >/proc/sys/net/ipv4/ip_forward
  nft "table ip nat {{ chain c {{ type nat hook postrouting priority 1; oif eth0 masquerade random; }}; }}"'
"""


@dataclass
class Tunnelled(OverlayLab):
    keys: dict[str, tuple[str, str]] = field(default_factory=dict)

    @property
    def lab(self):
        return Lab.load(self.commands.directory)

    def address(self, node):
        return self.lab.layout.node(node).address

    def script(self, node, text):
        return self.on(node, "sh", "-ec", text)

    def open_tunnel(self, node, state="up"):
        peers = [
            f"peer {self.keys[other][1]} allowed-ips {TUNNEL[other]}/32 persistent-keepalive 5"
            + ("" if other == BEHIND_NAT else f" endpoint {self.address(other)}:{WIREGUARD_PORT}")
            for other in NODES
            if other != node
        ]
        wireguard, wg = map(host_files.program, ("wireguard-go", "wg"))
        self.script(
            node,
            f"""{wireguard} wg0 >/dev/null 2>&1
            echo {self.keys[node][0]} >/run/wg0.key
            {wg} set wg0 listen-port {WIREGUARD_PORT} private-key /run/wg0.key {" ".join(peers)}
            ip address add {TUNNEL[node]}/24 dev wg0; ip link set wg0 {state}""",
        )

    def inside(self, node, command):
        """What the command prints in the node's task of `web`."""
        with self.engine(node) as engine:
            execution = engine.exec_create(self.container("web", node), ["sh", "-c", command])
            return engine.exec_start(execution["Id"]).decode()

    def mtus(self, node):
        return sorted(map(int, self.inside(node, "cat /sys/class/net/eth*/mtu").split()))

    def downloads(self, node, name):
        """Whether a file of many full-size packets arrives whole."""
        request = rf"busybox printf 'GET /bin/busybox HTTP/1.0\r\n\r\n' | nc -w 5 {name} 80"
        got, whole = self.inside(
            node, f"{request} 2>&- | busybox wc -c; busybox wc -c </bin/busybox"
        ).split()[-2:]
        return int(got) > int(whole)

    def data_path(self, node):
        return json.loads(self.swarmlet("node", "inspect", node))[0]["Description"].get("DataPath")

    def restart_daemon(self, node, *flags):
        directory = self.lab.layout.node(node).directory
        plan = Plan.load(directory)
        daemon = replace(plan.services[-1], command=[*plan.services[-1].command, *flags])
        asyncio.run(self.lab.stop_daemon(node))
        replace(plan, services=[*plan.services[:-1], daemon]).save(directory)
        asyncio.run(self.lab.start(node))


def key_pair():
    private = subprocess.run(["wg", "genkey"], capture_output=True, text=True, check=True).stdout
    public = subprocess.run(
        ["wg", "pubkey"], input=private, capture_output=True, text=True, check=True
    ).stdout
    return private.strip(), public.strip()


@pytest.fixture(scope="module")
def site():
    if not (shutil.which("wireguard-go") and shutil.which("wg") and Path("/dev/net/tun").exists()):
        pytest.skip("needs wireguard-go, wireguard-tools and /dev/net/tun")
    with running_hosts("--managers", "1", "--workers", "2", images=[IMAGE]) as commands:
        made = Tunnelled(commands, {node: key_pair() for node in NODES})
        for node in reversed(NODES):
            made.swarmlet("swarm", "leave", "--force", node=node)
        made.script(BEHIND_NAT, NAT.format(address=made.address(BEHIND_NAT)))
        # As on real hosts: what has no route of its own leaves by the main interface.
        made.script(WORKER, f"ip route replace default via {made.address(MANAGER)}")
        for node in NODES:
            made.open_tunnel(node)
        made.swarmlet("swarm", "init", "--data-path-addr", "wg0")
        token = made.swarmlet("swarm", "join-token", "-q", "worker").strip()
        join = ("swarm", "join", "--token", token, f"{made.address(MANAGER)}:2377")
        made.swarmlet(*join, "--data-path-addr", "wg0", node=WORKER)
        behind = ("--data-path-addr", TUNNEL[BEHIND_NAT], "--advertise-addr", "172.30.9.2")
        made.swarmlet(*join, *behind, node=BEHIND_NAT)
        made.swarmlet("network", "create", "front")
        made.swarmlet(
            *("service", "create", "--detach", "--no-resolve-image", "--name", "web", "--mode", "global"),
            *("--network", "front", "--publish", "8080:80", IMAGE, "httpd", "-f", "-p", "80", "-h", "/"),
        )
        made.until(lambda: len(commands.tasks("web")) == len(NODES), "a task on every node")
        yield made


@contextmanager
def captured(site, *nodes):
    """Counts the UDP packets on the main interfaces of the hosts, by both of their ports."""
    ports, is_over, sockets = Counter(), threading.Event(), []

    def listen():
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ALL_PROTOCOLS))
        sock.bind(("eth0", _ALL_PROTOCOLS))
        return sock

    def count():
        while (ready := select.select(sockets, [], [], 0.1)[0]) or not is_over.is_set():
            for packet in (sock.recv(64) for sock in ready):
                is_first_fragment = not int.from_bytes(packet[6:8]) & 0x1FFF
                if packet[0] == 0x45 and packet[9] == socket.IPPROTO_UDP and is_first_fragment:
                    ports.update([int.from_bytes(packet[20:22]), int.from_bytes(packet[22:24])])

    for node in nodes:
        with closing(Namespace(Path(f"/proc/{min(site.lab.daemon_pids(node))}/ns/net"))) as namespace:
            sockets.append(namespace.call(listen))
    thread = threading.Thread(target=count)
    thread.start()
    try:
        yield ports
    finally:
        is_over.set()
        thread.join()
        for sock in sockets:
            sock.close()


def through_mesh(address, path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with suppress(OSError), opener.open(f"http://{address}:8080{path}", timeout=20) as response:
        return response.read()
    return b""


def test_overlay_virtual_ip_and_routing_mesh_carry_full_size_packets_inside_a_tunnel(site):
    tasks = {node: site.inside(node, "hostname").strip() for node in NODES}
    with site.engine(BEHIND_NAT) as engine:
        settings = engine.inspect_container(site.container("web", BEHIND_NAT))["NetworkSettings"]
    hidden, whole = settings["Networks"]["front"]["IPAddress"], Path(shutil.which("busybox")).read_bytes()
    seen = set()

    def has_seen_all():
        seen.add(through_mesh(site.address(WORKER), "/etc/hostname").decode().strip())
        return seen >= set(tasks.values())

    with captured(site, *NODES) as ports:
        site.until(lambda: site.downloads(WORKER, hidden), "the task behind the NAT answers")
        site.until(has_seen_all, "the mesh leads to all tasks")
        assert all(site.downloads(BEHIND_NAT, "web") for _ in NODES)
        assert all(through_mesh(site.address(WORKER), "/bin/busybox") == whole for _ in NODES)
        # With the largest packets that may not be fragmented, between all nodes.
        assert "no problem found" in site.swarmlet("network", "diagnose")

    assert ports[WIREGUARD_PORT] > 1000
    assert ports[VXLAN_PORT] == 0
    assert [site.mtus(node) for node in NODES] == [[1370, 1370, 1500]] * 3
    assert site.data_path(WORKER) == {"Addr": TUNNEL[WORKER], "Interface": "wg0"}


def test_vxlan_never_bypasses_a_missing_tunnel_and_recovers_with_it(site):
    task = site.container("web", WORKER)
    gone = "the data path interface wg0 does not exist"
    down = "the data path interface wg0 is down"

    with captured(site, WORKER) as ports:
        site.script(WORKER, "ip link delete wg0")
        site.restart_daemon(WORKER)
        assert gone in site.swarmlet("system", "info", node=WORKER, errors=True)
        site.until(lambda: any(gone in each["text"] for each in site.problems("front")), "the diagnosis")
        site.open_tunnel(WORKER, "down")
        site.until(lambda: any(down in each["text"] for each in site.problems("front")), "the next diagnosis")
        site.script(WORKER, "ip link set wg0 up")
        site.until(lambda: not site.problems(), "no problem is left")

    assert ports[VXLAN_PORT] == 0
    assert site.container("web", WORKER) == task


def test_the_daemons_flag_changes_the_data_path_under_running_tasks(site):
    task = site.container("web", WORKER)

    site.restart_daemon(WORKER, "--data-path-addr", "eth0")
    site.until(lambda: site.data_path(WORKER)["Addr"] == site.address(WORKER), "the new address")
    mixed = [each["text"] for each in site.problems("front") if each["kind"] == "data-path"]
    assert any("worker1" in text and "do not leave by the data path interface wg0" in text for text in mixed)

    site.script(WORKER, "ip link delete wg0")
    site.restart_daemon(WORKER, "--data-path-addr", "wg0")
    site.until(lambda: site.data_path(WORKER)["Addr"] == "", "no address before the interface appears")
    site.open_tunnel(WORKER)
    # As Tailscale has it, which leaves containers too little for IPv6.
    for node in NODES:
        site.script(node, "ip link set wg0 mtu 1280")

    site.until(lambda: site.mtus(WORKER) == [1230, 1230, 1500], "the task's MTU follows")
    site.until(lambda: all(site.downloads(WORKER, "web") for _ in NODES), "all tasks answer")
    site.until(lambda: not site.problems(), "no problem is left")
    assert site.container("web", WORKER) == task
