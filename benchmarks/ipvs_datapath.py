"""Instructions for one request through IPVS, beside Docker Swarm's, in Debian's stock kernel under QEMU.

Each product has two hosts with engines in the same virtual machine. A server's task runs on the first, with a
published port, and a client's task on the second. Requests go from the client to the server's service
address, and from outside to the published port of the second host: on a kept connection, and each on a new
one.

QEMU's clock advances by a nanosecond for each instruction. One thread is both client and server, with sockets
in their namespaces, and has real-time priority on the only processor: no daemon runs while it measures.
Needs what `tests/ipvs` and `lab up --hosts` need, and takes about ten minutes.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from typing import Any

import docker

from benchmarks.datapath_peer import REQUEST_BYTES, in_namespace
from benchmarks.harness import Report, run
from benchmarks.stock_kernel import run_inside
from swarmlet.lab import hosts
from tests.clusters.board import Board
from tests.clusters.control import create, create_network, service_spec
from tests.clusters.docker_swarm import fresh_swarm
from tests.clusters.overlay_lab import SERVICE_LABEL, overlay_lab
from tests.clusters.prerequisites import PeerMissing, require
from tests.engine.engine import root_file_system
from tests.ipvs.qemu import why_not

IMAGE = "swarmlet.invalid/busybox:1"
PORT, PUBLISHED_PORT = 7000, 8080
OURS, DOCKERS = "Swarmlet", "Docker Swarm"
SERVICE_ADDRESS, MESH = "service address", "mesh, another host"
REQUESTS_IN_A_TURN = 20
START_TIMEOUT_SECONDS = 300.0
INSIDE_TIMEOUT_SECONDS = 7200.0
_SLEEP = ["sleep", "86400"]
_REQUEST = bytes(REQUEST_BYTES)

Figures = dict[str, dict[str, list[float]]]
"""Instructions for a request in each turn, by case and product."""


@dataclass(frozen=True)
class Host:
    address: str
    engine_url: str
    pid: int
    """Any process of the host, through which its private mounts are reached."""

    def container_namespace(self, service: str) -> str:
        """Returns the path of the network namespace of the service's only container here."""
        engine: Any = docker.APIClient(self.engine_url, version="auto")
        try:
            (container,) = engine.containers(filters={"label": f"{SERVICE_LABEL}={service}"})
            sandbox = engine.inspect_container(container["Id"])["NetworkSettings"]["SandboxKey"]
        finally:
            engine.close()
        return f"/proc/{self.pid}/root{sandbox}"

    def balances(self, connection: socket.socket) -> bool:
        """Returns whether IPVS has the connection in its table, in any network namespace of this host."""
        address, port = connection.getsockname()
        source = f"TCP {int(IPv4Address(address)):08X} {port:04X} "
        run = Path(f"/proc/{self.pid}/root/run")
        table = Path("/proc/thread-self/net/ip_vs_conn")
        namespaces = [*run.glob("netns/*"), *run.glob("docker/netns/*")]
        return any(source in in_namespace(str(each), table.read_text) for each in namespaces)


@dataclass(frozen=True)
class Deployment:
    server_host: Host
    client_host: Host
    service_address: str


@dataclass(frozen=True)
class Route:
    """The path from a client to the server."""

    namespace: str
    """The client's; "" is this process's own, outside of all hosts."""
    destination: tuple[str, int]
    listener: socket.socket

    def client(self) -> socket.socket:
        return in_namespace(self.namespace, socket.socket)

    def connect(self, client: socket.socket) -> socket.socket:
        """Connects the client, and returns the server's end."""
        client.connect(self.destination)
        return self.listener.accept()[0]


@asynccontextmanager
async def our_deployment() -> AsyncIterator[Deployment]:
    async with overlay_lab(workers=1, image=IMAGE) as lab, Board(lab) as board:
        network_id = await create_network(lab, "front")
        ids = []
        for name, node in zip(("server", "client"), lab.layout.nodes, strict=True):
            ports = [(PUBLISHED_PORT, PORT)] if name == "server" else []
            spec = service_spec(name, [IMAGE, *_SLEEP], replicas=1, ports=ports)
            spec.task_template.networks.add(target=network_id)
            spec.task_template.placement.constraints.append(f"node.hostname=={node.name}")
            ids.append(await create(lab, spec))
        await board.until(lambda: all(map(board.running, ids)), timeout=START_TIMEOUT_SECONDS)
        addresses = {each.network_id: each.addr for each in board.services[ids[0]].endpoint.virtual_ips}
        first, second = (
            Host(node.address, lab.backend.engine_url(node), min(lab.daemon_pids(node.name)))
            for node in lab.layout.nodes
        )
        yield Deployment(first, second, str(IPv4Interface(addresses[network_id]).ip))


@asynccontextmanager
async def dockers_deployment() -> AsyncIterator[Deployment]:
    async with fresh_swarm(managers=2, link="docker-swarm") as swarm:
        manager = swarm.hosts[0]
        network = await swarm.call(
            manager, "POST", "/networks/create", {"Name": "front", "Driver": "overlay"}
        )
        made = []
        for name, host in zip(("server", "client"), swarm.hosts, strict=True):
            assert host.process is not None
            made.append(Host(host.address, host.machine.engine_url, hosts.first_process(host.process.pid)))
            await asyncio.to_thread(_import_image, host.machine.engine_url)
            ports = [{"PublishedPort": PUBLISHED_PORT, "TargetPort": PORT}] if name == "server" else []
            task = {
                "ContainerSpec": {"Image": IMAGE, "Args": _SLEEP},
                "Networks": [{"Target": network["Id"]}],
                "Placement": {"Constraints": [f"node.hostname=={host.name}"]},
            }
            spec = {"Name": name, "TaskTemplate": task, "EndpointSpec": {"Ports": ports}}
            await swarm.call(manager, "POST", "/services/create", spec)
        async with asyncio.timeout(START_TIMEOUT_SECONDS):
            while True:
                tasks = await swarm.call(manager, "GET", "/tasks")
                if sum(each["Status"]["State"] == "running" for each in tasks) == len(made):
                    break
                await asyncio.sleep(1.0)
        endpoint = (await swarm.call(manager, "GET", "/services/server"))["Endpoint"]
        addresses = {each["NetworkID"]: each["Addr"] for each in endpoint["VirtualIPs"]}
        yield Deployment(made[0], made[1], str(IPv4Interface(addresses[network["Id"]]).ip))


def _import_image(engine_url: str) -> None:
    engine: Any = docker.APIClient(engine_url, version="auto")
    try:
        repository, _, tag = IMAGE.partition(":")
        engine.import_image_from_data(root_file_system(), repository=repository, tag=tag)
    finally:
        engine.close()


def routes_of(deployment: Deployment) -> dict[str, Route]:
    """Listens in the server's container, and returns the routes to it once IPVS carries each."""
    server = deployment.server_host.container_namespace("server")
    client = deployment.client_host.container_namespace("client")
    listener = in_namespace(server, lambda: socket.create_server(("", PORT)))
    routes = {
        SERVICE_ADDRESS: Route(client, (deployment.service_address, PORT), listener),
        MESH: Route("", (deployment.client_host.address, PUBLISHED_PORT), listener),
    }
    for name, route in routes.items():
        with _first_connection(route) as connection, listener.accept()[0]:
            if not deployment.client_host.balances(connection):
                raise RuntimeError(f"{name}: IPVS does not carry the connection to {route.destination}")
    return routes


def _first_connection(route: Route) -> socket.socket:
    """Returns a connection as soon as the client's host knows the server's task."""
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while True:
        try:
            return in_namespace(route.namespace, lambda: socket.create_connection(route.destination, 5.0))
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(1.0)


def on_kept_connection(route: Route) -> float:
    """Returns the instructions for a request and its response."""
    with route.client() as client, route.connect(client) as server:
        _exchange(client, server)
        began = time.perf_counter_ns()
        for _ in range(REQUESTS_IN_A_TURN):
            _exchange(client, server)
        return (time.perf_counter_ns() - began) / REQUESTS_IN_A_TURN


def on_new_connection(route: Route) -> float:
    """Returns the instructions for connecting, a request, its response, and closing."""
    clients = [route.client() for _ in range(REQUESTS_IN_A_TURN)]
    began = time.perf_counter_ns()
    for client in clients:
        with client, route.connect(client) as server:
            _exchange(client, server)
    return (time.perf_counter_ns() - began) / REQUESTS_IN_A_TURN


def _exchange(client: socket.socket, server: socket.socket) -> None:
    client.sendall(_REQUEST)
    server.sendall(server.recv(REQUEST_BYTES))
    if client.recv(REQUEST_BYTES) != _REQUEST:
        raise RuntimeError("the response differs from the request")


CONNECTIONS: Mapping[str, Callable[[Route], float]] = {
    "kept connection": on_kept_connection,
    "new connection": on_new_connection,
}


@contextmanager
def _real_time_priority() -> Iterator[None]:
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(os.sched_get_priority_max(os.SCHED_FIFO)))
    try:
        yield
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


def count_instructions(deployments: Mapping[str, Deployment], rounds: int) -> Figures:
    """Gives every case of every product one turn a round, in random order. Blocking."""
    turns = [
        (f"{path}, {connection}", product, turn, route)
        for product, deployment in deployments.items()
        for path, route in routes_of(deployment).items()
        for connection, turn in CONNECTIONS.items()
    ]
    found: Figures = {case: {product: [] for product in deployments} for case, *_ in turns}
    for _ in range(rounds):
        for case, product, turn, route in random.sample(turns, len(turns)):
            with _real_time_priority():
                found[case][product].append(turn(route))
            # The daemons' heartbeats, and the kernel's deferred work.
            time.sleep(0.01)
    return found


def prepare_kernel() -> None:
    """Sets up what Docker's balancers need, and its engine cannot arrange from a host of namespaces."""
    # New namespaces inherit this from the kernel's first one.
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    # Docker writes its settings of IPVS only if the module is loaded by then.
    subprocess.run(["modprobe", "ip_vs"], check=True)


async def measure_inside(rounds: int) -> Figures:
    async with dockers_deployment() as dockers, our_deployment() as ours:
        return await asyncio.to_thread(count_instructions, {OURS: ours, DOCKERS: dockers}, rounds)


async def measure(options: argparse.Namespace, report: Report) -> None:
    arguments = ["--inside", str(options.rounds)]
    if reason := why_not():
        raise PeerMissing(reason)
    require(hosts.require)
    output = run_inside("benchmarks.ipvs_datapath", arguments, timeout=INSIDE_TIMEOUT_SECONDS)
    found: Figures = json.loads(output)
    for case, products in found.items():
        medians = {product: statistics.median(turns) for product, turns in products.items()}
        for product, median in medians.items():
            report.figure(f"{case}: {product}", round(median), unit="instructions")
        report.figure(f"{case}: ratio", medians[OURS] / medians[DOCKERS], at_most=1.0)


def main(arguments: Sequence[str]) -> int:
    if arguments[:1] == ["--inside"]:
        prepare_kernel()
        print(json.dumps(asyncio.run(measure_inside(int(arguments[1])))))
        return 0
    parser = argparse.ArgumentParser(prog="python -m benchmarks.ipvs_datapath", description=__doc__)
    parser.add_argument("--rounds", type=int, default=75)
    return run("ipvs_datapath", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
