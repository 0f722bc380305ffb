"""What clients of Docker's swarm lose in the changes that `mesh_updates` makes with ours.

Without IPVS in the kernel Docker's service addresses and published ports do not work, names
that lead to the replicas (endpoint mode dnsrr) do. A client in a container asks its engine's
resolver for each connection, and tries the other replicas' addresses when one is refused.
Servers, replicas, rate per way and changes are those of `mesh_updates`.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks import drained_server
from benchmarks.datapath import dockers_container
from benchmarks.harness import Report, run
from benchmarks.mesh_clients import asking
from benchmarks.mesh_updates import FEWER, PHASE_TIMEOUT_SECONDS, TARGET
from benchmarks.overlay_lab import IMAGE, PYTHON, inside, python_mounts
from benchmarks.peers.swarm import Host, Swarm, fresh_swarm
from benchmarks.rolling import PARALLELISM, REPLICAS
from tests.engine.engine import root_file_system

RESOLVER = "127.0.0.11"
_POLL_SECONDS = 0.1
_NS = 10**9


class Web:
    """The service; every change returns when its tasks are as they should be."""

    def __init__(self, swarm: Swarm, service_id: str) -> None:
        self._swarm = swarm
        self._id = service_id
        self._version = 1
        self._replicas = REPLICAS

    async def round(self, drained: Host) -> None:
        await self._update()
        await self._scale(FEWER)
        await self._scale(REPLICAS)
        await self._set_availability(drained, "drain")
        await self.settle(without=drained)
        await self._set_availability(drained, "active")

    async def settle(self, *, without: Host | None = None) -> None:
        """As many tasks run as should, of the newest version, and no other does."""
        async with asyncio.timeout(PHASE_TIMEOUT_SECONDS):
            while True:
                if await self._is_settled(without):
                    return
                await asyncio.sleep(_POLL_SECONDS)

    async def _is_settled(self, without: Host | None) -> bool:
        tasks = [
            task
            for task in await self._call("GET", "/tasks")
            if task["ServiceID"] == self._id and task["Status"]["State"] == "running"
        ]
        node = await self._node(without) if without is not None else {"ID": ""}
        desired = f"VERSION={self._version}"
        return len(tasks) == self._replicas and all(
            task["DesiredState"] == "running"
            and task["NodeID"] != node["ID"]
            and desired in task["Spec"]["ContainerSpec"]["Env"]
            for task in tasks
        )

    async def _update(self) -> None:
        self._version += 1

        def edit(spec: dict[str, Any]) -> None:
            spec["TaskTemplate"]["ContainerSpec"]["Env"] = [f"VERSION={self._version}"]

        await self._change(edit)
        await self.settle()

    async def _scale(self, replicas: int) -> None:
        self._replicas = replicas

        def edit(spec: dict[str, Any]) -> None:
            spec["Mode"]["Replicated"]["Replicas"] = replicas

        await self._change(edit)
        await self.settle()

    async def _change(self, edit: Callable[[dict[str, Any]], None]) -> None:
        service = await self._call("GET", f"/services/{self._id}")
        edit(service["Spec"])
        version = service["Version"]["Index"]
        await self._call("POST", f"/services/{self._id}/update?version={version}", service["Spec"])

    async def _set_availability(self, host: Host, availability: str) -> None:
        node = await self._node(host)
        spec = {**node["Spec"], "Availability": availability}
        await self._call("POST", f"/nodes/{node['ID']}/update?version={node['Version']['Index']}", spec)

    async def _node(self, host: Host) -> dict[str, Any]:
        nodes: list[dict[str, Any]] = await self._call("GET", "/nodes")
        return next(node for node in nodes if node["Description"]["Hostname"] == host.name)

    async def _call(self, method: str, path: str, body: object = None) -> Any:
        return await self._swarm.call(self._swarm.hosts[0], method, path, body)


def web_spec() -> dict[str, Any]:
    mounts = [
        {"Type": "bind", "Source": source, "Target": target, "ReadOnly": True}
        for target, source in python_mounts(drained_server.__file__).items()
    ]
    url = f"http://127.0.0.1:{TARGET}/"
    container = {
        "Image": IMAGE,
        "Args": [PYTHON, "-I", "-S", inside(drained_server.__file__), str(TARGET)],
        "Env": ["VERSION=1"],
        "Mounts": mounts,
        "StopGracePeriod": 2 * _NS,
        "Healthcheck": {
            "Test": ["CMD", "busybox", "wget", "-q", "-O", "/dev/null", url],
            # This engine starts with the first interval: a long one would only make the changes slow.
            "Interval": _NS,
            "StartPeriod": 30 * _NS,
        },
    }
    return {
        "Name": "web",
        "TaskTemplate": {
            "ContainerSpec": container,
            "Networks": [{"Target": "front"}],
            "RestartPolicy": {"Delay": 0},
        },
        "Mode": {"Replicated": {"Replicas": REPLICAS}},
        "UpdateConfig": {"Parallelism": PARALLELISM, "Monitor": _NS},
        "EndpointSpec": {"Mode": "dnsrr"},
    }


async def measure(options: argparse.Namespace, report: Report) -> None:
    image = await asyncio.to_thread(root_file_system)
    async with fresh_swarm() as swarm:
        first, *others = swarm.hosts
        network = {"Name": "front", "Driver": "overlay", "Attachable": True}
        await swarm.call(first, "POST", "/networks/create", network)
        client, _ = await asyncio.to_thread(dockers_container, first, "client", image)
        for host in others:
            await asyncio.to_thread(dockers_container, host, "image", image)
        made = await swarm.call(first, "POST", "/services/create", web_spec())
        web = Web(swarm, made["ID"])
        await web.settle()
        with tempfile.NamedTemporaryFile("w", suffix=".conf") as resolv:
            resolv.write(f"nameserver {RESOLVER}\n")
            resolv.flush()
            url = f"http://web:{TARGET}/"
            async with asking(
                options.rate, [url], namespace=client, resolv_conf=Path(resolv.name)
            ) as outcomes:
                for number in range(options.rounds):
                    await web.round(others[number % len(others)])
    report.figure("rounds of update, scale 6-3-6, drain and back", options.rounds)
    for how, outcome in outcomes.items():
        report.figure(f"Docker's names, {how}: requests", outcome.total, at_least=1)
        report.figure(f"Docker's names, {how}: failed", outcome.failed)
        report.figure(f"Docker's names, {how}: p99", outcome.latency(0.99), unit="s")
        report.rows.append(("  failed because", outcome.reasons(), "", ""))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.swarm_updates", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rate", type=float, default=260.0, help="requests per second")
    return run("swarm_updates", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
