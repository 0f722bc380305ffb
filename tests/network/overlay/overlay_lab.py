"""A lab with a manager and a worker on one overlay."""

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Network

import docker
import pytest

from tests import cli_runner
from tests.e2e.labs import Commands, running_hosts

IMAGE = "recovery-test:1"
MANAGER, WORKER = "manager1", "worker1"
SERVER = ("httpd", "-f", "-p", "80", "-h", "/etc")


@dataclass
class OverlayLab:
    """A lab with `web` on the worker, at a published port, and its client `asker` on the manager."""

    commands: Commands

    def swarmlet(self, *words, **options):
        return self.commands.swarmlet(*words, **options)

    def until(self, response, what):
        return self.commands.until(response, what, timeout=120)

    def on(self, node, *command):
        return self.commands.lab("exec", node, "--", *command).strip()

    def engine(self, node):
        return docker.APIClient(f"unix://{self.commands.directory / node / 'docker.sock'}", version="auto")

    def serve(self, name, node, *options):
        self.commands.create(name, "--constraint", f"node.hostname=={node}", *options, IMAGE, *SERVER)

    def container(self, service, node):
        with self.engine(node) as engine:
            found = engine.containers(filters={"label": f"com.docker.swarm.service.name={service}"})
        return found[0]["Id"] if found else ""

    def reaches(self, name, container="", node=MANAGER):
        request = rf"busybox printf 'GET /hostname HTTP/1.0\r\n\r\n' | nc -w 2 {name} 80"
        with self.engine(node) as engine, suppress(docker.errors.APIError):
            execution = engine.exec_create(
                container or self.container("asker", MANAGER), ["sh", "-c", request]
            )
            return b"200 OK" in engine.exec_start(execution["Id"])
        return False

    def start_standalone(self, name, network, restart="no", **endpoint):
        """Starts a standalone container on the worker, attached to `network`."""
        self.until(lambda: self.engine_networks(WORKER).get(network), f"the engine has {network}")
        with self.engine(WORKER) as engine:
            engine.create_container(
                IMAGE,
                SERVER,
                name=name,
                host_config=engine.create_host_config(network_mode=network, restart_policy={"Name": restart}),
                networking_config=engine.create_networking_config(
                    {network: engine.create_endpoint_config(**endpoint)}
                ),
            )
            engine.start(name)

    def engine_networks(self, node):
        """Returns the networks of the node's engine that have Swarmlet's driver, by name."""
        with self.engine(node) as engine:
            return {
                network["Name"]: network for network in engine.networks() if network["Driver"] == "swarmlet"
            }

    def subnet(self, network):
        shown = lambda: json.loads(self.swarmlet("network", "inspect", network))[0]["IPAM"]["Config"]  # noqa: E731
        return IPv4Network(self.until(shown, "a subnet")[0]["Subnet"])

    def problems(self, *words):
        command = ["network", "diagnose", "--json", *words]
        output = json.loads(
            cli_runner.run(
                command, environment={**os.environ, "SWARMLET_HOST": self.commands.host}, timeout=60
            ).stdout
        )
        return [finding for finding in output["findings"] if finding["severity"] == "problem"]

    def join(self):
        token = self.swarmlet("swarm", "join-token", "-q", "worker").strip()
        self.swarmlet(
            "swarm", "join", "--token", token, self.commands.status()[MANAGER]["address"], node=WORKER
        )


@pytest.fixture(scope="module")
def site() -> Iterator[OverlayLab]:
    with running_hosts("--managers", "1", "--workers", "1", images=[IMAGE]) as commands:
        made = OverlayLab(commands)
        commands.swarmlet("network", "create", "-d", "overlay", "--attachable", "front")
        made.serve("web", WORKER, "--network", "front", "--publish", "7003:80")
        made.serve("asker", MANAGER, "--network", "front")
        made.until(lambda: made.reaches("web"), "the service answers")
        yield made
