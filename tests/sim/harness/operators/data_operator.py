"""The operator's commands for the database's volume, and backups and restores of it and of the state."""

import asyncio
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, cast
from unittest import mock

from swarmlet.api import pb
from swarmlet.backups.repository import Restic, ResticError
from swarmlet.backups.restic import layout
from swarmlet.rules.data.volumes import is_moving
from tests.sim.harness.operators.operator_base import SETTLE_SECONDS, WAIT_TIMEOUT
from tests.sim.harness.operators.shop import STACK, VOLUME, Release, ShopEngine
from tests.sim.harness.operators.stack_operator import STEADY_TIMEOUT_SECONDS, StackOperator
from tests.sim.harness.operators.terminal import Result
from tests.sim.harness.runs.schedule import Step
from tests.sim.harness.world.restoredworld import Backup, RestoredWorld, back_up
from tests.sim.harness.world.volumes import COPY_SECONDS, Copy, VolumeChecker

DB = f"{STACK}_db"
LOSS_SECONDS = 30.0
"""Long enough for a node to be Down while its volume is released."""


class DataOperator(StackOperator):
    """Adds commands for volumes and backups. Nodes are named by hostname, which a restore keeps."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._volumes = VolumeChecker(VOLUME, self.world.invariants.violation)
        self._backup: Backup | None = None
        self._saved_data = b""
        self._restores = 0

    def task_started(self, task: pb.Task, release: Release) -> None:
        super().task_started(task, release)
        self._volumes.task_started(cast(ShopEngine, self.world.hosts[task.node_id].engine), task)

    # ---- steps

    async def move(self, node: str, *, detach: bool = False) -> None:
        """Moves the volume to `node`, or to another node if it is there already."""
        engines = {
            name: engine for name, engine in self._engines().items() if name != self._claim().spec.hostname
        }
        if not engines:
            return
        node = node if node in engines else min(engines)
        engine = engines[node]
        if VOLUME in engine.volumes and engine.volumes[VOLUME].data != self._volumes.current:
            await self._run("volume", "rm", "--node", node, VOLUME)
        result = await self._run("volume", "move", *(["--detach"] if detach else WAIT_TIMEOUT), VOLUME, node)
        self._check_has_worked(result, "move")
        if not (result.status or detach) and node not in self._holders():
            self.world.invariants.violation(f"after status 0, the move's target lacks the data ({node})")

    async def release(self, *, loses_node: bool) -> None:
        """Gives up the volume of a node that has lost its power, or is drained."""
        claim = self._claim()
        if claim.spec.node_id not in self.world.hosts:
            return
        if loses_node and self.world.manager_names != [claim.spec.node_id]:
            self._break(Step(0.0, "lose_power", {"name": claim.spec.hostname, "seconds": LOSS_SECONDS}))
            await self.world.until(
                lambda: not self._is_ready(claim.spec.node_id), LOSS_SECONDS, poll_seconds=1
            )
        else:
            await self.drain(claim.spec.hostname)
        self._volumes.released(self._assigned())
        await self._run("volume", "release", VOLUME)

    async def claim(self, node: str, *, force: bool) -> None:
        if node not in self._engines():
            return
        # Without --force, a released volume may be claimed for a node that has no copy.
        if force or (self._claim().spec.released and VOLUME not in self._engines()[node].volumes):
            self._volumes.claim_forced(node, self._assigned())
        await self._run("volume", "claim", *["--force"] * force, VOLUME, node)
        # Until then the database counts as served, and the next command would have to succeed.
        await self.world.until(lambda: not self._claim().evicts_tasks, 5.0)

    async def run(self, service: str, command: list[str]) -> None:
        await self._run("service", "run", f"{STACK}_{service}", *command)

    async def add_writer(self, *, by_file: bool) -> None:
        """Asks for a second replica of the database, which the checks of started tasks must never see."""
        if not by_file:
            await self._run("service", "scale", *WAIT_TIMEOUT, f"{DB}=2")
            return
        shop = self._shop
        self._shop = replace(shop, replicas={**shop.replicas, "db": 2})
        await self.deploy()
        self._shop = shop

    async def backup(self) -> None:
        await self._end_faults()
        if (leader := self.world.leader()) is not None:
            self._tell("backs up the swarm's state and the volume")
            self._saved_data = self._volumes.current
            self._backup = await back_up(self.world, leader)

    async def restore_volume(self, node: str) -> None:
        """Brings back the data of the last backup; without a `node`, where the swarm chooses."""
        if self._backup is None or node not in ("", *self._engines()):
            return
        # No two restores give the same data, so that the checks can tell them apart.
        data = self._saved_data + f"restored at {self.world.time()}\n".encode()
        self._volumes.restore_requested(data, self._assigned())
        with self._repository_with(data):
            result = await self._run(
                "volume", "restore", *WAIT_TIMEOUT, *["--node", node] * bool(node), VOLUME
            )
        self._check_has_worked(result, "restore")
        if result.status == 0:
            self._volumes.restore_confirmed(data)
            if not (self._volumes.current.startswith(data) and self._holders()):
                self.world.invariants.violation("after status 0, the volume lacks the restored data")

    async def restore(self, node: str) -> None:
        """All nodes leave the swarm, `node` restores the backup, and the others join again."""
        if self._backup is None:
            return
        await self._end_faults()
        # A restore cannot know of a copy that was superseded before its node was told.
        await self.world.until(lambda: not (self._claim().pending_marks or is_moving(self._claim())), 30.0)
        self._tell(f"all nodes leave; {node} restores the backup, and the others join")
        former, engines = self.world, self._engines()
        for name in former.hosts:
            former.crash(name, power=True)
        self.close()
        self._restores += 1
        seed, prefix = str(self._rng.random()), f"r{self._restores}-"
        hostnames = sorted(engines, key=lambda hostname: hostname != node)
        world = RestoredWorld(seed, self._backup, hostnames, new_engine=ShopEngine, id_prefix=prefix)
        world.registry, world.began = former.registry, former.began
        world.invariants.violations = former.invariants.violations
        world.invariants.history = former.invariants.history
        self._attach(world)
        for hostname, engine in self._engines().items():
            engine.volumes = engines[hostname].volumes
        await world.form()
        await asyncio.sleep(self._rng.choice([0.0, 2.0]))
        await self._run("node", "rm", "--force", *(n.id for n in self._view.nodes if n.id not in world.hosts))

    # ---- parts of steps

    def _check_has_worked(self, result: Result, command: str) -> None:
        """Reports a command that failed without any fault, which the final repair would hide."""
        is_sound = (
            self._is_calm() and "db" in self._before.served and all(map(self._is_active, self.world.hosts))
        )
        if result.status and is_sound:
            self.world.invariants.violation(f"volume {command} has failed although nothing was broken")

    def _repository_with(self, data: bytes) -> AbstractContextManager[object]:
        """Stands in for restic, with one snapshot of the volume."""

        async def snapshots(*_: object) -> list[pb.BackupSnapshot]:
            return [pb.BackupSnapshot(id="1", kind=layout.VOLUME, service=DB, volume=VOLUME)]

        async def run(*_: object, node_id: str, mounts: Sequence[pb.Mount]) -> bytes:
            await asyncio.sleep(COPY_SECONDS)
            host = self.world.hosts[node_id]
            if host.daemon is None:
                raise ResticError("its node was lost")
            cast(ShopEngine, host.engine).volumes[mounts[0].source] = Copy(data)
            host.engine.changed()
            return b""

        return mock.patch.multiple(Restic, snapshots=snapshots, run=run)

    async def _repair(self) -> None:
        """Gives the database the copy with the last writes, if it does not have that one."""
        await super()._repair()
        await self.world.until(self._is_steady, STEADY_TIMEOUT_SECONDS, poll_seconds=0.25)
        await self.world.until(lambda: not is_moving(self._claim()), SETTLE_SECONDS)
        claim, holders = self._claim().spec, self._holders()
        # Until the first write after a move, its source has all writes too.
        current = [name for name in holders if self._engines()[name].volumes[VOLUME].mark is None]
        if holders and (
            claim.released or claim.node_id not in self.world.hosts or claim.hostname not in current
        ):
            await self.claim((current or holders)[0], force=True)

    # ---- looking

    def _is_steady(self) -> bool:
        return super()._is_steady() and not is_moving(self._claim())

    def _engines(self) -> dict[str, ShopEngine]:
        return {host.engine.hostname: cast(ShopEngine, host.engine) for host in self.world.hosts.values()}

    def _holders(self) -> list[str]:
        """The nodes whose copies have all writes."""
        copies = {name: engine.volumes.get(VOLUME) for name, engine in self._engines().items()}
        return [name for name, copy in copies.items() if copy and copy.data == self._volumes.current]

    def _claim(self) -> pb.VolumeClaim:
        """Returns the volume's claim, or an empty one if there is none."""
        return next(iter(self._view.volume_claims), pb.VolumeClaim())

    def _assigned(self) -> list[pb.Task]:
        return [task for task in self._view.tasks if task.node_id]

    def _is_ready(self, node_id: str) -> bool:
        node = self._view.nodes.get(node_id)
        return node is not None and node.status.state == pb.NODE_STATE_READY
