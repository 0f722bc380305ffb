"""Runs commands, lets the tasks write rows, and compares engines and repository with the model."""

import asyncio
import itertools
import re
import shlex
from collections import Counter
from typing import Any

from swarmlet.api import pb
from tests.sim.harness.data_histories.model import Backup, Model, Rows
from tests.sim.harness.data_histories.repository import Repository
from tests.sim.harness.operators.operator_base import Operator
from tests.sim.harness.world.volumes import VolumeEngine

QUIET_SECONDS = 1.5
SETTLE_SECONDS = 90.0
CHECKS = (
    "command without an obstacle succeeds",
    "service reads its rows",
    "service runs afterwards",
    "newest backup is chosen",
    "backup has all rows",
    "successful backup has all volumes",
    "retention keeps the requested backups",
    "service is on the requested node",
)
_MOVE_ENDS = (pb.VOLUME_MOVE_STATE_NONE, pb.VOLUME_MOVE_STATE_DONE, pb.VOLUME_MOVE_STATE_FAILED)


class DockerEngine(VolumeEngine):
    name = "docker"


class RowOperator(Operator):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.model = Model()
        self.repository = Repository(self.world)
        self.counts = Counter({f"check {name}": 0 for name in CHECKS})
        self.numbers = itertools.count(1)
        self.file = self._directory / "file"
        self.last_stderr = ""
        self._rows_before: Rows = {}

    def close(self) -> None:
        self.world.close()

    async def run(self, line: str, *, may_fail: bool = False) -> bool:
        """Runs a command, and returns whether it has succeeded."""
        result = await self._run(*shlex.split(line))
        self.last_stderr = result.stderr
        # A restore or a move then waits in vain for the service's other replica, whose node is lost.
        is_done = re.search(r"^Volume \S+ (has the restored data|is) on ", result.stdout, re.MULTILINE)
        lacks_replica = self.model.layout == "replicas" and self.model.unreachable
        has_succeeded = result.status == 0 or bool(is_done and lacks_replica)
        if not may_fail:
            self.judge("command without an obstacle succeeds", has_succeeded, line)
        return has_succeeded

    def judge(self, check: str, is_kept: bool, details: object) -> None:
        assert check in CHECKS
        self.counts[f"check {check}"] += 1
        if not is_kept:
            self.world.invariants.violation(f"not true: {check} ({details})")

    def running(self) -> list[tuple[str, str]]:
        """Returns the replica's name and the node of each container of the model's services."""
        containers = [
            (host.engine.known[task_id].name, node)
            for node, host in self.world.hosts.items()
            for task_id in host.engine.running_task_ids()
        ]
        return sorted((name, node) for name, node in containers if name in self.model.replicas)

    def mounted(self) -> list[tuple[str, str]]:
        """Returns each volume that a container uses, with its node."""
        replicas = self.model.replicas
        return sorted({(volume, node) for name, node in self.running() for volume in replicas[name]})

    def home(self, volume: str) -> str:
        return dict(self.mounted()).get(volume, "")

    def check_chosen(self, volume: str, expected: Backup) -> Backup:
        """Checks and returns the volume's backup that was read last. A retry may just have made it."""
        read = [backup for backup in self.repository.read if volume in backup.rows][-1:]
        is_right = any(backup in (expected, *self.repository.saved) for backup in read)
        self.judge("newest backup is chosen", is_right, f"{volume}: {read}, not {expected}")
        return read[0] if is_right else expected

    async def finish_act(self) -> None:
        """Waits for the swarm, makes the checks that follow every act, and lets the tasks write a row."""
        await asyncio.sleep(QUIET_SECONDS)
        await self.world.until(
            lambda: self._is_idle() and not self._missing(), SETTLE_SECONDS, poll_seconds=0.5
        )
        self.judge("service runs afterwards", not self._missing(), self._missing())
        self._check_repository()
        row, rows = f"{next(self.numbers)} ".encode(), self.model.rows
        for volume, node in self.mounted():
            copy = self.world.hosts[node].engine.volumes[volume]
            details = f"{volume} on {node} has {copy.data}, not {rows[volume]}"
            self.judge("service reads its rows", copy.data == rows[volume], details)
            copy.data += row
            rows[volume] += row
        self._rows_before = dict(rows)

    def _check_repository(self) -> None:
        model, repository = self.model, self.repository
        for backup in repository.saved:
            states = (self._rows_before, model.rows, model.unused_rows)
            is_whole = any(backup.rows.items() <= rows.items() for rows in states)
            self.judge("backup has all rows", is_whole, f"{backup}, not {model.rows}")
        model.add(repository.saved)
        for backup in repository.forgotten:
            self.judge("retention keeps the requested backups", not model.must_keep(backup), backup)
            model.backups.remove(backup)
        repository.saved, repository.read, repository.forgotten = [], [], []
        repository.is_failing = False

    def _missing(self) -> list[str]:
        """Returns the replicas that do not run although their volumes can be reached."""
        model, running = self.model, dict(self.running())
        able = [name for name, volumes in model.replicas.items() if model.unreachable.isdisjoint(volumes)]
        return [name for name in able if name not in running]

    def _is_idle(self) -> bool:
        statuses = [service.backup_status for service in self._view.services]
        # While a node is lost, a retry stays queued.
        fields = ["started_at"] if self.model.lost else ["started_at", "queued_at"]
        is_saving = any(status.HasField(name) for status in statuses for name in fields)
        return not is_saving and all(claim.move.state in _MOVE_ENDS for claim in self._view.volume_claims)

    async def until_nodes_are_known(self) -> None:
        """Waits until the leader knows which node is lost, and all others have a session."""

        def is_known(node: pb.Node) -> bool:
            if node.id == self.model.lost:
                return node.status.state == pb.NODE_STATE_DOWN
            daemon = self.world.hosts[node.id].daemon
            is_connected = daemon and daemon.agent and daemon.agent.is_connected
            return bool(is_connected) and node.status.state == pb.NODE_STATE_READY

        assert await self.world.until(
            lambda: all(map(is_known, self._view.nodes)), SETTLE_SECONDS, poll_seconds=0.5
        )
