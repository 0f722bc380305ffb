"""Sustained new connections from many client addresses through one published port of one node.

Two hosts: one has the port and the replicas, the other the clients. A connection has stalled if the client's
kernel had to repeat its SYN and it took a second or more. A busy machine alone lowers the rate but causes no
stall. A SYN that meets the server's TIME_WAIT is retried within milliseconds, and is counted separately.
"""

from __future__ import annotations

import argparse
import asyncio
import selectors
import socket
import struct
import subprocess
import threading
from collections import Counter
from contextlib import ExitStack, closing
from ipaddress import IPv4Network
from itertools import cycle
from pathlib import Path
from time import monotonic

from benchmarks import closing_server
from benchmarks.harness import Report, run
from swarmlet.api import pb
from swarmlet.api.enum_names import by_word
from swarmlet.network.ingress.namespace import Names
from swarmlet.network.netlink.namespaces import Namespace
from tests.clusters.board import Board
from tests.clusters.control import create, service_spec
from tests.clusters.overlay_lab import IMAGE, PYTHON, inside, mount_python, overlay_lab

PUBLISHED, TARGET = 8080, 80
CLIENTS = IPv4Network("198.18.0.0/24")
"""Local addresses of the clients' host, from the range for benchmarks (RFC 2544)."""
OPEN_MAX = 100
SYN_TIMEOUT_SECONDS = 1.0
LAST_RESPONSE_SECONDS = 10.0
WARM_UP_CONNECTIONS = 50
_IP_BIND_ADDRESS_NO_PORT = 24
_TOTAL_RETRANSMISSIONS = struct.Struct("100xI")
"""In `struct tcp_info`."""
_COUNTERS = {"found": "source ports found taken", "insert_failed": "failed insertions", "drop": "drops"}


def generate_load(address: str, rate: float, seconds: float, stop: threading.Event) -> Counter[str]:
    """Opens connections at a fixed rate, and counts their outcomes. Blocking."""
    counts: Counter[str] = Counter()
    sources = cycle(map(str, CLIENTS.hosts()))
    began = monotonic()
    with selectors.DefaultSelector() as selector:
        pending = selector.get_map()
        while not stop.is_set():
            elapsed = monotonic() - began
            if elapsed > seconds + (LAST_RESPONSE_SECONDS if pending else 0):
                break
            while elapsed < seconds and counts["opened"] < rate * elapsed and len(pending) < OPEN_MAX:
                client = _connect(next(sources), address)
                selector.register(client, selectors.EVENT_READ, (client, monotonic()))
                counts["opened"] += 1
            for key, _ in selector.select(0.005):
                client, opened_at = key.data
                if outcome := _outcome(client, monotonic() - opened_at):
                    counts[outcome] += 1
                    selector.unregister(client)
                    client.close()
        for key in pending.values():
            counts["failed"] += 1
            key.data[0].close()
    return counts


def _connect(source: str, address: str) -> socket.socket:
    client = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    # Each address then chooses its ports independently, as separate machines do.
    client.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
    client.bind((source, 0))
    client.connect_ex((address, PUBLISHED))
    return client


def _outcome(client: socket.socket, seconds: float) -> str | None:
    """Reads from a connection. Returns None until the server has closed it."""
    try:
        if client.recv(1):
            return None
    except OSError:
        return "failed"
    info = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TOTAL_RETRANSMISSIONS.size)
    if _TOTAL_RETRANSMISSIONS.unpack(info) == (0,):
        return "answered"
    return "stalled" if seconds >= SYN_TIMEOUT_SECONDS else "retried"


def _conntrack_counters() -> dict[str, int]:
    """Reads the calling thread's namespace. Empty if the kernel has no such file."""
    path = Path("/proc/thread-self/net/stat/nf_conntrack")
    if not path.exists():
        return {}
    names, *cpus = map(str.split, path.read_text().splitlines())
    totals = {text: sum(int(cpu[names.index(name)], 16) for cpu in cpus) for name, text in _COUNTERS.items()}
    return {"entries": int(cpus[0][0], 16), **totals}


def _add_route(*words: str) -> None:
    subprocess.run(["ip", "route", "add", *words], check=True)


def _server_spec(options: argparse.Namespace, hostname: str) -> pb.ServiceSpec:
    command = [IMAGE, PYTHON, "-I", "-S", inside(closing_server.__file__), str(TARGET)]
    spec = service_spec("web", command, replicas=options.replicas, ports=[(PUBLISHED, TARGET)])
    spec.endpoint_spec.ports[0].source = by_word(pb.PortSource)[options.source]
    spec.task_template.placement.constraints.append(f"node.hostname=={hostname}")
    mount_python(spec, closing_server.__file__)
    return spec


async def measure(options: argparse.Namespace, report: Report) -> None:
    async with overlay_lab(workers=1) as lab, Board(lab) as board:
        server, client = lab.layout.nodes
        service_id = await create(lab, _server_spec(options, server.name))
        await board.until(lambda: len(board.running(service_id)) == options.replicas)
        (server_pid,), (client_pid,) = lab.daemon_pids(server.name), lab.daemon_pids(client.name)
        paths = (
            f"/proc/{client_pid}/ns/net",
            f"/proc/{server_pid}/ns/net",
            f"/proc/{server_pid}/root{Names.of(server.node_id).namespace}",
        )
        with ExitStack() as stack:
            clients, host, ingress = (stack.enter_context(closing(Namespace(Path(path)))) for path in paths)
            stop = threading.Event()
            stack.callback(stop.set)
            await clients.run(lambda: _add_route("local", str(CLIENTS), "dev", "lo"))
            await host.run(lambda: _add_route(str(CLIENTS), "via", client.address))

            async def load(rate: float, seconds: float) -> Counter[str]:
                return await clients.run(lambda: generate_load(server.address, rate, seconds, stop))

            async with asyncio.timeout(60):
                while (await load(WARM_UP_CONNECTIONS, 1)).keys() != {"opened", "answered"}:
                    pass
            counts = await load(options.rate, options.seconds)
            report.figure("connections", counts["opened"])
            report.figure("per second", counts["opened"] / options.seconds, at_least=0.99 * options.rate)
            report.figure("stalled", counts["stalled"], at_most=0)
            report.figure("retried at once", counts["retried"])
            report.figure("failed", counts["failed"], at_most=0)
            for name, namespace in (("clients", clients), ("host", host), ("ingress", ingress)):
                for counter, value in (await namespace.run(_conntrack_counters)).items():
                    report.figure(f"conntrack, {name}: {counter}", value)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.connection_rate", description=__doc__)
    parser.add_argument("--rate", type=float, default=2000.0, help="new connections per second")
    parser.add_argument("--seconds", type=float, default=180.0)
    parser.add_argument("--replicas", type=int, default=4)
    parser.add_argument("--source", choices=by_word(pb.PortSource), default="masquerade")
    return run("connection_rate", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
