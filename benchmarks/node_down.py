"""How soon a node that lost power is seen as Down, and its containers run elsewhere (restart delay 0).

Swarmlet and Docker Swarm, each as three managers with an engine, with the same heartbeat periods.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections import Counter
from pathlib import Path
from time import monotonic
from typing import Any
from uuid import uuid4

from benchmarks.harness import Board, Report, create, run, service_spec
from benchmarks.overlay_lab import IMAGE, overlay_lab
from benchmarks.peers.swarm import Swarm, fresh_swarm
from swarmlet.api import pb
from swarmlet.lab import engines
from swarmlet.lab.client import result_or_raise
from swarmlet.lab.cluster import Lab
from tests.engine.engine import root_file_system

REPLICAS = 6
COMMAND = ["sleep", "3600"]
POLL_SECONDS = 0.1
Times = tuple[float, float]
"""Seconds until the node is Down, and until all replicas run on the others."""


async def of_swarmlet(heartbeat: int, rounds: int) -> list[Times]:
    async with overlay_lab(managers=3, workers=0) as lab, Board(lab) as board:
        async with lab.connect(await lab.leader()) as client:
            cluster = (await result_or_raise(client.control.GetCluster(pb.GetClusterRequest()))).cluster
            cluster.spec.dispatcher.heartbeat_period_ns = heartbeat * 10**9
            request = pb.UpdateClusterRequest(
                operation_id=uuid4().hex, version=cluster.version.index, spec=cluster.spec
            )
            await result_or_raise(client.control.UpdateCluster(request))
        service_id = await create(lab, service_spec("sleepers", [IMAGE, *COMMAND], replicas=REPLICAS))
        await board.until(lambda: len(board.running(service_id)) == REPLICAS)
        return [await _kill_ours(lab, board, service_id) for _ in range(rounds)]


async def _kill_ours(lab: Lab, board: Board, service_id: str) -> Times:
    leader = await lab.leader()
    held = Counter(task.node_id for task in board.running(service_id))
    victim = max((n for n in lab.layout.nodes if n.name != leader), key=lambda node: held[node.node_id])
    dead = victim.node_id
    await board.listen_without(victim.name)
    began = monotonic()
    await lab.kill(victim.name)
    down = await board.until(lambda: board.nodes[dead].status.state == pb.NODE_STATE_DOWN)
    back = await board.until(lambda: sum(t.node_id != dead for t in board.running(service_id)) >= REPLICAS)
    await lab.start(victim.name)
    await lab.wait_ready([victim.name])
    return down - began, back - began


async def of_docker(heartbeat: int, rounds: int) -> list[Times]:
    async with fresh_swarm() as swarm:
        first = swarm.hosts[0]
        with tempfile.NamedTemporaryFile(suffix=".tar") as file:
            Path(file.name).write_bytes(root_file_system())
            for host in swarm.hosts:
                await asyncio.to_thread(engines.load, host.machine.engine_socket, Path(file.name), IMAGE)
        cluster = await swarm.call(first, "GET", "/swarm")
        cluster["Spec"]["Dispatcher"]["HeartbeatPeriod"] = heartbeat * 10**9
        await swarm.call(
            first, "POST", f"/swarm/update?version={cluster['Version']['Index']}", cluster["Spec"]
        )
        # Its nodes learn the period with their next heartbeat, which nothing announces.
        await asyncio.sleep(6)
        spec = {
            "TaskTemplate": {
                "ContainerSpec": {"Image": IMAGE, "Args": COMMAND},
                "RestartPolicy": {"Delay": 0},
            },
            "Mode": {"Replicated": {"Replicas": REPLICAS}},
        }
        await swarm.call(first, "POST", "/services/create", spec)
        return [await _kill_dockers(swarm) for _ in range(rounds)]


async def _kill_dockers(swarm: Swarm) -> Times:
    leader = await swarm.leader()

    async def get(path: str) -> Any:
        await asyncio.sleep(POLL_SECONDS)
        return await swarm.call(leader, "GET", path)

    async def running_without(node_id: str) -> Counter[str]:
        while True:
            tasks = await get("/tasks")
            running = (t for t in tasks if t["Status"]["State"] == t["DesiredState"] == "running")
            held = Counter(task["NodeID"] for task in running if task["NodeID"] != node_id)
            if held.total() >= REPLICAS:
                return held

    async with asyncio.timeout(120):
        held = await running_without("")
        ids = {node["Description"]["Hostname"]: node["ID"] for node in await get("/nodes")}
        victim = max((h for h in swarm.hosts if h is not leader), key=lambda host: held[ids[host.name]])
        dead = ids[victim.name]
        began = monotonic()
        await swarm.kill(victim)
        while (await get(f"/nodes/{dead}"))["Status"]["State"] != "down":
            pass
        down = monotonic()
        await running_without(dead)
        back = monotonic()
        await swarm.boot(victim)
        while (await get(f"/nodes/{dead}"))["Status"]["State"] != "ready":
            pass
        await swarm.wait_whole()
    return down - began, back - began


async def measure(options: argparse.Namespace, report: Report) -> None:
    for heartbeat in options.heartbeats:
        for name, side in (("Swarmlet", of_swarmlet), ("Docker Swarm", of_docker)):
            has_target = side is of_swarmlet and heartbeat == 1
            title = f"{name}, heartbeat {heartbeat} s"
            with report.unless_missing(name):
                downs, backs = zip(*await side(heartbeat, options.rounds), strict=True)
                report.spread(f"{title}: seen as Down", downs, p50=4.0 if has_target else None)
                report.spread(f"{title}: running elsewhere", backs, p50=6.0 if has_target else None)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.node_down", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="how often a node is killed")
    parser.add_argument("--heartbeats", type=int, nargs="+", default=[1, 5], help="periods, in seconds")
    return run("node_down", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
