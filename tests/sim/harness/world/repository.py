"""A simulated swarm that makes backups, with stand-ins for restic and for the loading of a dump."""

import asyncio
import json
from contextlib import asynccontextmanager
from datetime import timedelta
from unittest import mock

from swarmlet.api import pb
from swarmlet.backups.repository import Restic
from swarmlet.backups.restore.dump_loader import DumpLoader, Loaded
from swarmlet.rules.data.volumes import expanded
from tests.sim.harness.operators.member_operator import MemberEngine, on_workers
from tests.sim.harness.world.cluster_hosts import EPOCH
from tests.sim.harness.world.volumes import Copy


class Swarm:
    """Three workers and a repository in memory. A dump is the content of the volume at /data."""

    def __init__(self, operator, case):
        self.operator, self.world, self.case = operator, operator.world, case
        self.view = operator.world.invariants.truth.view
        self.snapshots, self.contents = [], {}

    async def run(self, *lines):
        for line in lines:
            result = await self.operator.run(line)
            assert not result.status, f"{line}: {result.stderr}"
        return result

    def volumes(self, node):
        return self.world.hosts[node].engine.volumes

    def nodes(self, service):
        return [task.node_id for task in self.operator.running() if task.service_name == service]

    def write(self, service, volume, data):
        for node in self.nodes(service):
            self.volumes(node)[volume].data = data

    def read(self, service, volume):
        """Returns what each running task of the service sees in the volume."""
        return [self.volumes(node)[volume].data for node in self.nodes(service)]

    async def restic(self, args, *, node_id="", mounts=(), inputs=None):
        def option(name):
            return args[args.index(name) + 1]

        await asyncio.sleep(1)
        if args[0] == "snapshots":
            return json.dumps(self.snapshots).encode()
        if args[0] == "backup":
            path, data = args[-1] if mounts else option("--stdin-filename"), b""
            if mounts:
                data = self.volumes(node_id)[mounts[0].source].data
            elif task := self.view.tasks.get((await anext(inputs)).pipe_from.task_id):
                data = self.volumes(node_id)[volume_at_data(task)].data
            key, time = str(len(self.contents)), EPOCH + timedelta(seconds=self.world.loop.time())
            self.contents[key] = data
            tags = option("--tag").split(",")
            self.snapshots.append({"id": key, "time": time.isoformat(), "paths": [path], "tags": tags})
        if args[0] == "restore":
            self.fill(node_id, mounts[0].source, self.contents[args[-1]])
        if args[0] == "forget" and "--prune" in args and args[-1].startswith("--keep-last="):
            series = {}
            for snapshot in self.snapshots:
                series.setdefault((*snapshot["paths"], *snapshot["tags"]), []).append(snapshot)
            count = int(args[-1].partition("=")[2])
            self.snapshots = [snapshot for group in series.values() for snapshot in group[-count:]]
        return b'{"total_bytes_processed": 1}'

    async def load(self, loader):
        task = pb.Task(slot=1, spec=loader.service.spec.task_template)
        for name, filled in loader.filled.items():
            dump = self.contents[loader.dump._snapshot.id]
            self.fill(loader.node_id, filled, dump if name == volume_at_data(task) else b"(empty)")
        return Loaded()

    def fill(self, node, volume, data):
        self.volumes(node)[volume] = Copy(data)
        self.world.hosts[node].engine.changed()


def volume_at_data(task):
    return next(expanded(m.source, task) for m in task.spec.container_spec.mounts if m.target == "/data")


@asynccontextmanager
async def with_backups(name, directory, **case):
    with mock.patch.object(MemberEngine, "name", "docker"):
        async with on_workers(name, directory) as operator:
            swarm = Swarm(operator, case)
            (directory / "env").write_text("RESTIC_PASSWORD=one\nSWARMLET_BACKUP_PASSPHRASE=two\n")
            with (
                mock.patch.object(Restic, "run", swarm.restic),
                mock.patch.object(DumpLoader, "load", lambda loader: swarm.load(loader)),
            ):
                await swarm.run(
                    f"secret create backups {directory / 'env'}",
                    "swarm update --backup-to s3:s3.invalid/shop --backup-secret backups",
                )
                yield swarm
