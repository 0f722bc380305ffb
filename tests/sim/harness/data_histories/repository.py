"""Stands in for restic and for the program that dumps and loads a database, in a simulated swarm."""

import asyncio
import hashlib
import json
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from unittest import mock

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.backups.repository import Restic, ResticError
from swarmlet.backups.restore.dump_loader import DumpLoader, Loaded, _loading_task
from swarmlet.rules.data.volumes import volume_names
from swarmlet.rules.nodes.constraints import node_matches
from tests.sim.harness.data_histories.model import NOT_DUMPED, Backup, Rows
from tests.sim.harness.world.cluster_hosts import EPOCH
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.sim.harness.world.volumes import Copy

TRANSFER_SECONDS = 1.0
"""No two backups have the same second, so that `--at` can name each."""
INITIALIZED = b"new "
"""What a database leaves in a volume of which its dump has nothing."""


class Repository:
    """Records what the swarm saves, reads and forgets. The operator empties those lists after each act."""

    def __init__(self, world: ClusterWorld) -> None:
        self.saved: list[Backup] = []
        self.read: list[Backup] = []
        self.forgotten: list[Backup] = []
        self.is_failing = False
        """Whether transfers of data fail. Listing still works, so a command fails late."""
        self._world = world
        self._backups: dict[str, Backup] = {}
        self._listed: dict[str, dict] = {}

    @contextmanager
    def installed(self) -> Iterator[None]:
        with (
            mock.patch.object(Restic, "stream", self._stream),
            mock.patch.object(DumpLoader, "load", lambda loader: self._load(loader)),
            # The key for the backup of the swarm's state would take most of a history's time.
            mock.patch.object(hashlib, "scrypt", lambda *_, dklen, **__: bytes(dklen)),
        ):
            yield

    async def _stream(
        self,
        args: Sequence[str],
        *,
        node_id: str = "",
        mounts: Sequence[pb.Mount] = (),
        inputs: AsyncIterator[pb.ExecInput] | None = None,
    ) -> AsyncIterator[bytes]:
        match args[0]:
            case "snapshots":
                yield json.dumps(list(self._listed.values())).encode()
            case "backup":
                if _option(args, "--tag") != "state":
                    await self._transfer(node_id)
                    names = [mounts[0].source] if mounts else self._dumped(await anext(inputs))
                    volumes = self._world.hosts[node_id].engine.volumes
                    self._save(args, {name: volumes.get(name, Copy()).data for name in names})
                yield b'{"total_bytes_processed": 1}'
            case "restore":
                (data,) = (await self._read(args[-1], node_id)).values()
                self._fill(node_id, mounts[0].source, data)
            case "dump":
                rows = await self._read(args[-2].partition(":")[0], node_id)
                yield json.dumps({name: data.decode() for name, data in rows.items()}).encode()
            case "ls":
                folder = {"path": args[-1], "type": "dir", "uid": 0, "gid": 0, "mtime": EPOCH.isoformat()}
                yield json.dumps(folder).encode() + b"\n"
            case "forget":
                self._forget(args)
            case command:
                assert command in ("cat", "check"), args

    async def _load(self, loader: DumpLoader) -> Loaded:
        view = loader.store.view
        task = _loading_task(view, loader.service, "loader", loader.node_id, loader.filled, loader.now())
        if not node_matches(task.spec.placement.constraints, view.nodes.get(loader.node_id) or pb.Node()):
            raise FailedPrecondition("no suitable node for the task that loads the dump")
        rows = json.loads(b"".join([chunk async for chunk in loader.dump.chunks()]))
        for name, filled in loader.filled.items():
            self._fill(loader.node_id, filled, rows[name].encode() if name in rows else INITIALIZED)
        return Loaded()

    async def _transfer(self, node_id: str) -> None:
        await asyncio.sleep(TRANSFER_SECONDS)
        if self.is_failing or (node_id and self._world.hosts[node_id].daemon is None):
            raise ResticError("the connection was lost")

    async def _read(self, backup_id: str, node_id: str) -> Rows:
        await self._transfer(node_id)
        self.read.append(self._backups[backup_id])
        return self._backups[backup_id].rows

    def _dumped(self, pipe: pb.ExecInput) -> list[str]:
        task = self._world.invariants.truth.view.tasks.get(pipe.pipe_from.task_id)
        if task is None or task.id not in self._world.hosts[task.node_id].engine.running_task_ids():
            raise ResticError("the dump has failed")
        return sorted(set(volume_names(task)) - {NOT_DUMPED})

    def _save(self, args: Sequence[str], rows: Rows) -> None:
        tags, dump_path = _option(args, "--tag").split(","), _option(args, "--stdin-filename")
        service = next(tag.removeprefix("service=") for tag in tags if tag.startswith("service="))
        time = EPOCH + timedelta(seconds=self._world.loop.time())
        backup = Backup(str(len(self._backups)), time, service, bool(dump_path), rows)
        self._backups[backup.id] = backup
        paths = [dump_path or args[-1]]
        self._listed[backup.id] = {"id": backup.id, "time": time.isoformat(), "paths": paths, "tags": tags}
        self.saved.append(backup)

    def _forget(self, args: Sequence[str]) -> None:
        """Applies `--keep-last`. A history lasts less than an hour, so other periods keep nothing more."""
        if ids := self._listed.keys() & set(args):
            self._listed = {key: listed for key, listed in self._listed.items() if key not in ids}
            self.forgotten += map(self._backups.get, ids)
            return
        count = next(int(arg.partition("=")[2]) for arg in args if arg.startswith("--keep-last="))
        groups: dict[str, list[str]] = {}
        for listed in self._listed.values():
            if _option(args, "--tag") in ("", *listed["tags"]):
                group = [listed.get(key) for key in _option(args, "--group-by").split(",")]
                groups.setdefault(str(group), []).append(listed["id"])
        for ids in groups.values():
            for backup_id in ids[:-count]:
                del self._listed[backup_id]
                self.forgotten.append(self._backups[backup_id])

    def _fill(self, node_id: str, volume: str, data: bytes) -> None:
        engine = self._world.hosts[node_id].engine
        engine.volumes[volume] = Copy(data)
        engine.changed()


def _option(args: Sequence[str], name: str) -> str:
    return args[args.index(name) + 1] if name in args else ""
