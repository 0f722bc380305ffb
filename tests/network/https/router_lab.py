"""A lab of two hosts with a real Traefik."""

import http.client
import shutil
import socket
import ssl
import subprocess
from contextlib import contextmanager

import pytest

from swarmlet.lab import cluster
from swarmlet.rules.routes.router import ROUTER_NAME
from tests.clusters.overlay_lab import IMAGE, PYTHON, inside, python_mounts
from tests.e2e.labs import running_lab
from tests.engine.engine import EngineMissing, root_file_system
from tests.network import echo_server, traefik

NODES = ("manager1", "worker1")
SHOP = "shop.test"
WAIT_SECONDS = 180.0


class RouterLab:
    """Hosts with Traefik as their router, and the clients that ask it."""

    def __init__(self, commands):
        self.commands = commands
        self.lab = cluster.Lab.load(commands.directory)
        self.addresses = {node.name: node.address for node in self.lab.layout.nodes}

    def swarmlet(self, *words, **options):
        return self.commands.swarmlet(*words, timeout=WAIT_SECONDS, **options)

    def create(self, name, *flags):
        mounts = python_mounts(echo_server.__file__).items()
        return self.swarmlet(
            *("service", "create", "--no-resolve-image", "--name", name, "--update-monitor", "500ms", *flags),
            *(f"--mount=type=bind,source={source},target={target},readonly" for target, source in mounts),
            *(IMAGE, PYTHON, "-I", "-S", inside(echo_server.__file__), "8000"),
            errors=True,
        )

    def update(self, name, *flags):
        return self.swarmlet("service", "update", "--no-resolve-image", *flags, name)

    def curl(self, url, *flags, node="worker1"):
        """Status and body; status 0 without a response."""
        resolve = ("--connect-to", f"::{self.addresses[node]}:", "--noproxy", "*")
        words = ["curl", "-sk", "-m", "30", "-w", "%{http_code}", *resolve, *flags, url]
        output = subprocess.run(words, capture_output=True, text=True, check=False).stdout
        return int(output[-3:]), output[:-3]

    def service_at(self, url, node="worker1"):
        status, body = self.curl(url, node=node)
        return body.split()[0] if status == 200 else status

    def until_served(self, url, expected, node="worker1"):
        self.until(lambda: self.service_at(url, node) == expected, f"{url} at {node} gives {expected}")

    def until(self, response, what):
        return self.commands.until(response, what, timeout=WAIT_SECONDS)

    def on(self, node, *command):
        return self.commands.lab("exec", node, "--", *command)

    def connect(self, node="worker1", address_of=str):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = http.client.HTTPConnection(SHOP)
        plain = socket.create_connection((address_of(self.addresses[node]), 443), timeout=60)
        connection.sock, connection.auto_open = context.wrap_socket(plain, server_hostname=SHOP), False
        return connection

    def routers(self):
        return {task["Node"]: task["ID"] for task in self.commands.tasks(ROUTER_NAME)}


@contextmanager
def running_site(directory, *, managers, workers):
    image = directory / "image.tar"
    try:
        traefik.program()
        image.write_bytes(root_file_system())
    except EngineMissing as reason:
        pytest.skip(str(reason))
    if shutil.which("curl") is None:
        pytest.skip("not installed: curl")
    with running_lab(
        f"--managers={managers}", f"--workers={workers}", "--hosts", runtime="docker"
    ) as commands:
        site = RouterLab(commands)
        site.lab.load_image(image, IMAGE)
        traefik.use_as_router(commands)
        site.swarmlet("swarm", "update", "--dispatcher-heartbeat", "10s")
        yield site
