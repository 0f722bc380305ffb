"""The base of simulated operators: runs commands, injects faults and records a transcript in `story`."""

import asyncio
import json
import random
from dataclasses import replace
from pathlib import Path

from swarmlet.api import pb
from tests.sim.harness.operators.terminal import Result, Terminal
from tests.sim.harness.runs.cluster_runs import make_fault
from tests.sim.harness.runs.schedule import Step
from tests.sim.harness.world.cluster_world import RESTART_SECONDS, ClusterWorld

SETTLE_SECONDS = 90.0
COMMAND_TIMEOUT_SECONDS = 900.0
WAIT_TIMEOUT = ("--wait-timeout", "20s")


class Operator:
    """Each step of a schedule is a subclass's method of that name."""

    def __init__(self, world: ClusterWorld, directory: Path, rng: random.Random) -> None:
        self._directory = directory
        self._rng = rng
        self._faults: list[asyncio.TimerHandle] = []
        self._faults_end = 0.0
        self._last_host = ""
        self.story: list[str] = []
        self._enter(world)

    def _enter(self, world: ClusterWorld) -> None:
        self.world = world
        self._view = world.invariants.truth.view
        self._terminal = Terminal(world, self._directory)

    def _begin_faults(self, faults: list[Step]) -> None:
        for fault in faults:
            self._faults.append(self.world.loop.call_later(fault.args["delay"], self._break, fault))

    async def _end_faults(self) -> None:
        """Cancels the pending faults, and returns once all nodes have recovered."""
        for fault in self._faults:
            fault.cancel()
        await asyncio.sleep(max(0.0, self._faults_end - self.world.time()))
        # A daemon whose disk has failed ends later, which the world counts as a fault without an end.
        self.world.heal()
        if not await self.world.until(self._are_nodes_up, SETTLE_SECONDS, poll_seconds=0.5):
            self.world.invariants.violation("the nodes have not recovered from their faults")

    async def _activate_nodes(self) -> None:
        for node in list(self._view.nodes):
            if node.spec.availability != pb.NODE_AVAILABILITY_ACTIVE:
                await self._run("node", "update", "--availability", "active", node.id)

    async def _run(self, *words: str) -> Result:
        world = self.world
        host = self._rng.choice([manager.address for manager in world.managers()] or world.manager_names)
        self._last_host = host
        self._tell(f"{self._view.hostname(host)}$ swarmlet {' '.join(words)}")
        try:
            result = await asyncio.wait_for(self._terminal.run(host, words), COMMAND_TIMEOUT_SECONDS)
        except TimeoutError:
            world.invariants.violation(f"the command does not end ({' '.join(words[:2])})")
            return Result(1, "", "")
        is_preview = "json" in words and "--dry-run" in words and not result.status
        output = _summary(result.stdout) if is_preview else result.stdout
        for line in [*output.splitlines(), *result.stderr.splitlines(), f"status {result.status}"]:
            self._tell(f"  | {line}")
        if "--help'" in result.stderr or "Additional property" in result.stderr:
            world.invariants.violation(f"the operator's command is not understood ({' '.join(words[:2])})")
        return result

    def _break(self, fault: Step) -> None:
        name, leader = self._id_of(fault.args["name"]), self.world.leader()
        who = fault.args["name"]
        if leader is not None and name in ("leader", leader.address):
            who = f"{self._view.hostname(leader.address)}, the leader,"
        others = f" ({', '.join(fault.args['others'])})" if "others" in fault.args else ""
        self._tell(f"FAULT: {fault.act} of {who} for {fault.args['seconds']:.1f} s{others}")
        ids = {"name": name, "others": [self._id_of(other) for other in fault.args.get("others", ())]}
        self._faults_end = max(self._faults_end, self.world.time() + fault.args["seconds"] + RESTART_SECONDS)
        make_fault(self.world, replace(fault, args={**fault.args, **ids}))

    def _tell(self, text: str) -> None:
        text = text.replace(f"{self._directory}/", "")
        self.story.append(f"{self.world.time() - 1000:9.3f} {text}")
        self.world.invariants.note(text)

    def _id_of(self, hostname: str) -> str:
        hosts = self.world.hosts.values()
        return next((host.name for host in hosts if host.engine.hostname == hostname), hostname)

    def _is_active(self, node_id: str) -> bool:
        node = self._view.nodes.get(node_id)
        return node is not None and node.spec.availability == pb.NODE_AVAILABILITY_ACTIVE

    def _are_nodes_up(self) -> bool:
        daemons = [host.daemon for host in self.world.hosts.values()]
        return (
            self.world.calm_since <= self.world.time()
            and self.world.leader() is not None
            and all(daemon and daemon.agent and daemon.agent.is_connected for daemon in daemons)
            and all(node.status.state == pb.NODE_STATE_READY for node in self._view.nodes)
        )


def _summary(preview: str) -> str:
    """A line for each change of a dry run's JSON."""
    shown = ("Action", "Kind", "Name", "Tasks", "PreStartSteps", "HeldAfter")
    changes = json.loads(preview)["Changes"]
    return "\n".join(
        " ".join(
            f"{key}={change[key]}" if key in shown[4:] else str(change[key]) for key in shown if key in change
        )
        for change in changes
    )
