"""Three hosts with a web replica each, and firewalls that drop some of their containers' packets."""

import json
import select
import socket
import time
from contextlib import ExitStack, contextmanager

import pytest

from tests.clusters.overlay_lab import IMAGE, SERVICE_LABEL
from tests.e2e.labs import running_lab
from tests.engine.engine import EngineMissing, root_file_system
from tests.network import faults
from tests.network.https.router_lab import RouterLab

NODES = ("manager1", "worker1", "worker2")
AFFECTED, OTHERS = NODES[2], NODES[:2]
PORT = 8080
VXLAN = "udp dport 4789"
FAILURES_SECONDS_MAX = 3.0
"""How long requests may fail after a path breaks, according to the documentation."""
_SERVER = "echo $NODE >/tmp/index.html; trap exit TERM; httpd -f -p 8000 -h /tmp & wait"


class PathLab(RouterLab):
    def serve(self, name, *flags, first="true"):
        """Creates a web service, whose tasks run the script `first` before they listen."""
        self.swarmlet(
            *("service", "create", "--no-resolve-image", f"--name={name}", "--update-monitor=500ms"),
            *("--env=NODE={{.Node.Hostname}}", *flags, IMAGE, "sh", "-c", f"{first}; {_SERVER}"),
        )

    def through_mesh(self, node, port=PORT):
        """The nodes whose replicas answer at this node's published port, and 0 if a request fails."""
        responses = (self.curl(f"http://web:{port}/", "-m", "5", node=node) for _ in NODES)
        return {body.strip() or status for status, body in responses}

    def virtual_ip(self, service):
        (inspected,) = json.loads(self.swarmlet("service", "inspect", service))
        (network,) = inspected["Spec"]["TaskTemplate"]["Networks"]
        addresses = {vip["NetworkID"]: vip["Addr"] for vip in inspected["Endpoint"]["VirtualIPs"]}
        return addresses[network["Target"]].split("/")[0]

    def has_session(self, node):
        return "Session Transport" in self.swarmlet(
            "--host", self.lab.layout.node(node).host, "system", "info"
        )

    def through_address(self, node, service="web", address=None):
        """Returns the nodes whose replicas answer this node at the virtual IP, and any "failed"."""
        request = f"busybox timeout 5 busybox wget -qO- http://{address or self.virtual_ip(service)}:8000/"
        container = f"$(docker ps --quiet --filter=label={SERVICE_LABEL}={service})"
        script = f"for n in 1 2 3; do {request} || echo failed; done"
        return set(self.on(node, "sh", "-c", f'docker exec {container} sh -c "$0"', script).split())

    def until_all_serve(self, ask):
        self.until(lambda: all(ask(node) == set(NODES) for node in NODES), "all replicas serve")
        self.until(lambda: self.status(is_well=True), "all is well")

    def status(self, *, is_well):
        """The output of `status`; empty unless its exit status is the expected one."""
        done = self.commands.binary("status")
        return done.stdout.decode() if (done.returncode == 0) == is_well else ""

    @contextmanager
    def dropping(self, match, *, one_way=False):
        """Drops matching packets between AFFECTED and OTHERS. The block begins after FAILURES_SECONDS_MAX."""
        with ExitStack() as firewalls:
            switch = faults.switch_of(self.lab)
            senders = {AFFECTED: OTHERS} | ({} if one_way else dict.fromkeys(OTHERS, (AFFECTED,)))
            for name, others in senders.items():
                firewalls.enter_context(faults.firewall(switch, name, others, match))
            time.sleep(FAILURES_SECONDS_MAX)
            yield

    def assert_avoided_and_named(self, asks, protocol):
        for ask in asks:
            answers = [ask(node) for node in NODES]
            assert answers == [set(OTHERS), set(OTHERS), {AFFECTED}], f"{ask}: {answers}"
        cause = f"Packets of {protocol} do not pass between {AFFECTED} and {', '.join(OTHERS)},"
        self.until(lambda: cause in self.status(is_well=False), "status names the path")
        assert self.status(is_well=False).count("Cause:") == 1

    @contextmanager
    def held_connections(self):
        """Opens an idle connection to each replica, through the first node."""
        with ExitStack() as stack:
            address = self.addresses[OTHERS[0]], PORT
            yield [stack.enter_context(socket.create_connection(address, timeout=60)) for _ in NODES]

    @staticmethod
    def assert_only_the_cut_connection_ends(held):
        (ended,), _, _ = select.select(held, [], [], 60)
        with pytest.raises(ConnectionResetError):
            ended.recv(1)
        answers = set()
        for connection in set(held) - {ended}:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            with connection.makefile() as response:
                answers.add(response.read().split()[-1])
        assert answers == set(OTHERS)


@contextmanager
def running_path_lab(directory):
    image = directory / "image.tar"
    try:
        image.write_bytes(root_file_system())
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_lab("--managers=1", "--workers=2", "--hosts", runtime="docker") as commands:
        lab = PathLab(commands)
        lab.lab.load_image(image, IMAGE)
        lab.swarmlet("swarm", "update", "--dispatcher-heartbeat", "10s")
        lab.swarmlet("network", "create", "--driver=overlay", "inner")
        lab.serve("web", "--mode=global", "--network=inner", f"--publish={PORT}:8000")
        yield lab
