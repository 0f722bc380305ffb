"""Three managers on machines with systemd, a stack behind a route, and clients that keep requesting it."""

import http.client
import shlex
import socket
import ssl
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field

import pytest

from swarmlet.lab import router_image
from tests.deploy.laptop import SHARED_KERNEL, Client, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.engine.engine import EngineMissing, root_file_system
from tests.network import traefik
from tests.pebble import machine_address, running_pebble

NODES = ("node1", "node2", "node3")
SHOP = "shop.example.com"
IMAGE = "swarmlet.invalid/shop:1"
STACK = f"""
services:
  web:
    image: {IMAGE}
    command: busybox httpd -f -p 80 -h /etc
    stop_grace_period: 1s
    deploy: {{replicas: 3}}
    x-swarmlet: {{routes: ["{SHOP}:80"]}}
"""
_PAUSE_SECONDS = 0.2


@dataclass
class Load:
    served: Counter = field(default_factory=Counter)
    """By node."""
    failures: list = field(default_factory=list)
    """The node, the time of day and the reason of each."""


@dataclass
class RoutedSite:
    client: Client
    pebble: object
    path: str = "/passwd"
    content: bytes = b"web:x:100"
    """What the page at that path must contain."""

    def host(self, name):
        return f"root@{self.client.machines.address(name)}"

    def boot(self, *names):
        """Boots new servers. In place of a registry, their engines get the images."""
        client = self.client
        client.boot(*names)
        for name in names:
            # A name server that refuses: engines then give up on registries at once.
            client.sh(name, "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf")
            client.sh(name, "systemctl enable --now docker")
            client.sh(name, f"docker import - {IMAGE}", root_file_system())
            client.sh(name, "docker load", (client.directory / "traefik.tar").read_bytes())

    def why_not_served(self, name):
        """Requests the site from the node by HTTPS; returns nothing if the page comes."""
        context = ssl.create_default_context(cafile=self.pebble.root)
        try:
            with closing(http.client.HTTPConnection(SHOP)) as connection:
                plain = socket.create_connection((self.client.machines.address(name), 443), timeout=20)
                connection.sock = context.wrap_socket(plain, server_hostname=SHOP)
                connection.request("GET", self.path)
                response = connection.getresponse()
                return "" if self.content in response.read() else f"status {response.status}"
        except (OSError, http.client.HTTPException) as error:
            return repr(error)

    def wait_until_served(self, *names):
        """Waits for enough responses in a row to have come from all tasks."""
        for name in names:
            until(
                lambda name=name: not any(self.why_not_served(name) for _ in range(6)),
                f"{name} serves",
                timeout=400,
                pause=2,
            )

    @contextmanager
    def load(self, *names):
        """Requests the site from each of these nodes, five times a second; yields the results."""
        load, is_done = Load(), threading.Event()

        def request(name):
            while not is_done.wait(_PAUSE_SECONDS):
                if reason := self.why_not_served(name):
                    load.failures.append((name, time.strftime("%T"), reason))
                else:
                    load.served[name] += 1

        with ThreadPoolExecutor(len(names)) as threads:
            running = [threads.submit(request, name) for name in names]
            try:
                yield load
            finally:
                is_done.set()
        for each in running:
            each.result()
        print(load, flush=True)  # noqa: T201 - shown if the test fails

    def nodes(self):
        """Returns a sorted line for each node, such as "node1 Ready Active manager"."""
        shown = (
            "{{.Hostname}} {{.Status}} {{.Availability}} {{if .ManagerStatus}}manager{{else}}worker{{end}}"
        )
        lines = self.client.swarmlet(f"--timeout 2m node ls --format '{shown}'").splitlines()
        return [line for line in lines if line.endswith((" manager", " worker"))]

    def interrupt(self, line, text):
        """Runs a command, and kills it when it has printed the text."""
        with self.client.start(line) as command:
            seen = []
            assert any(seen.append(each) or text in each for each in command.stdout), "".join(seen)
            command.kill()
        print(f"$ swarmlet {line}\n{''.join(seen)}(killed)", flush=True)  # noqa: T201


@contextmanager
def routed_site(stack=STACK):
    """Yields the site when all three nodes serve it. Its stack is "shop", and its context "prod"."""
    if reason := why_not("sshd", "ssh", "dockerd", "docker", "busybox", "pebble"):
        pytest.skip(reason)
    try:
        program = traefik.program()
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with (
        machines_in_memory() as machines,
        client_of(machines) as client,
        running_pebble(machine_address(machines.address(NODES[0]))) as pebble,
    ):
        site = RoutedSite(client, pebble)
        router_image.write(program, client.directory / "traefik.tar")
        (client.directory / "shop.yml").write_text(stack)
        pebble.point(SHOP, *map(machines.address, NODES))
        site.boot(*NODES)
        settings = f"{SHARED_KERNEL} --context prod --dispatcher-heartbeat 5s {shlex.join(pebble.flags)}"
        client.swarmlet(f"swarm init {settings} {site.host(NODES[0])}")
        client.swarmlet(f"node add --role manager {SHARED_KERNEL} {' '.join(map(site.host, NODES[1:]))}")
        client.swarmlet(f"swarm update --router-image {router_image.IMAGE}")
        client.swarmlet("stack deploy --resolve-image never --wait-timeout 10m -c shop.yml shop")
        site.wait_until_served(*NODES)
        yield site
