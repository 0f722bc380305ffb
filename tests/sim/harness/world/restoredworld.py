"""A simulated cluster that continues from a backup of another one, on the same machines."""

import random
from collections.abc import Iterable
from pathlib import Path
from typing import Any, cast
from unittest import mock

from swarmlet.api import pb
from swarmlet.control.membership.bootstrap import inherit_labels, new_node
from swarmlet.node.backup import recovery
from swarmlet.raft.snapshot import Snapshot
from swarmlet.store.authors import USER
from swarmlet.store.store import Transaction
from tests.sim.harness.world.cluster_hosts import SimManager
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.sim.harness.world.disks import Disk, DiskSnapshots

type Backup = tuple[pb.BackupHeader, bytes]


async def back_up(world: ClusterWorld, manager: SimManager) -> Backup:
    """What `system backup` gets from a manager, which must not fail meanwhile."""

    async def read() -> list[pb.BackupResponse]:
        now, author = world.hosts[manager.address].now, pb.Author(kind=USER, name="operator")
        parts = recovery.backup(manager.control, manager.store, manager.raft, author=author, now=now)
        return [part async for part in parts]

    first, *parts = await world.in_process(manager.address, read)
    return first.header, b"".join(part.state for part in parts)


class RestoredWorld(ClusterWorld):
    """One manager is restored, and the others join as workers. All have new ids and the same hostnames."""

    def __init__(self, seed: str, backup: Backup, hostnames: list[str], **options: Any) -> None:
        """The first of `hostnames` is the manager's."""
        super().__init__(seed, managers=1, workers=len(hostnames) - 1, **options)
        for host, hostname in zip(self.hosts.values(), hostnames, strict=True):
            host.engine.hostname = hostname
        manager, (header, state) = self.hosts[self.manager_names[0]], backup
        manager.disk = Disk()

        def found_group(_directory: Path, _keys: object, snapshot: Snapshot, parts: Iterable[bytes]) -> None:
            restored = b"".join(parts)
            DiskSnapshots(manager.disk).write(snapshot, [restored])
            self.invariants.begin_with(snapshot.last_index, restored)

        rng = random.Random(f"restore {seed}")
        with mock.patch.object(recovery, "found_group", found_group):
            recovery.found_from_backup(
                Path(),
                cast(Any, None),
                pb.RestoreRequest(header=header),
                recovery.restored_store(header, state, now=manager.now(), rng=rng),
                node_id=manager.name,
                address=manager.name,
                hostname=hostnames[0],
                now=manager.now,
                rng=rng,
            )

    async def _write_first_objects(self, leader: SimManager) -> None:
        def join(transaction: Transaction) -> None:
            for host in (host for host in self.hosts.values() if not host.is_manager):
                node = new_node(
                    host.name,
                    pb.NODE_ROLE_WORKER,
                    availability=pb.NODE_AVAILABILITY_ACTIVE,
                    hostname=host.engine.hostname,
                    address=host.name,
                )
                inherit_labels(transaction, node)
                transaction.create(node)

        await leader.store.update(join)
