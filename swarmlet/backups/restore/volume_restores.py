"""`volume restore`: fills a new volume from a backup or a dump, then lets it replace the present one.

The present volume and its tasks are untouched until the new one is complete. The filling lasts as long as the
client's call; the replacement is a move, which any leader finishes. A rehearsal is a filling without the
replacement. `restore_plans` decides what is filled, and `scratch_volumes` removes what is left over.
"""

import json
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound, SwarmletError
from swarmlet.api.ids import new_id
from swarmlet.api.taskstate import BACKUP_SERVICE, is_desired, is_occupying, is_running
from swarmlet.backups.databases.data_files import directory_in, families_with, file_patterns
from swarmlet.backups.databases.databases import DATABASES, can_load
from swarmlet.backups.databases.default_method import backup_policy
from swarmlet.backups.jobs import REHEARSAL
from swarmlet.backups.repository import Restic
from swarmlet.backups.restic.layout import DUMP, SCRATCH_SUFFIX, VOLUME, volume_path
from swarmlet.backups.restore.dump_loader import DumpLoader, Loaded
from swarmlet.backups.restore.dump_sources import DumpSource, SavedDump, UploadedDump
from swarmlet.backups.restore.restore_plans import (
    RestorePlan,
    candidates,
    check_options,
    check_tasks_follow,
    plan_load,
    plan_restore,
    plan_return,
)
from swarmlet.backups.restore.scratch_volumes import ScratchVolumes
from swarmlet.backups.restore.task_commands import until_database_answers
from swarmlet.backups.snapshots import choose_snapshot, choose_source, other_origin, writers_of
from swarmlet.backups.state import editing_status
from swarmlet.control.agents import AgentCaller
from swarmlet.control.operations.runs import Runs
from swarmlet.control.operations.volume_calls import complete_call, has_data, inspect_volume
from swarmlet.control.operations.volume_moves import (
    SPARE_BYTES,
    begin_replacement,
    check_replacement,
    driver_options,
    kept_name,
    starting_services,
)
from swarmlet.control.references import find_node
from swarmlet.control.resources.clusters import require_cluster
from swarmlet.control.resources.volumes import claim_key, copies_of, key_of
from swarmlet.control.validation.moving_volumes import check_not_moving
from swarmlet.rules.data.backup_coverage import inner_volumes
from swarmlet.rules.data.volumes import VolumeKey, import_name, is_moving, is_path, local_mounts
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import claim_of, users_of
from swarmlet.util.quantities import format_size
from swarmlet.util.task_set import run_to_completion

NODES_TRIED_MAX = 10
EMPTY_DATABASE_BYTES = 64 << 20
"""About what a new server takes, with its log."""


class NoRoom(FailedPrecondition):
    """A node's disk is too full for the restored data."""


@dataclass
class Restores:
    store: Store
    agents: AgentCaller
    runs: Runs
    restic: Restic
    now: Callable[[], datetime]
    rng: random.Random
    _filling: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.scratch = ScratchVolumes(self.store, self.agents)

    async def restore(
        self, request: pb.RestoreVolumeRequest, *, own_id: str
    ) -> AsyncGenerator[pb.RestoreVolumeResponse]:
        """Restores a volume from its backup or from kept data. Yields the plan, and then the result.

        With kept data, only the result is yielded. Raises NotFound, InvalidArgument and FailedPrecondition.
        """
        view = self.store.view
        is_import = request.kept_name == import_name(request.name)
        key = (claim_key if is_import else key_of)(request.name, request.replica)
        if request.kept_name:
            plan = plan_return(view, key, request, own_id)
        else:
            node = find_node(view, request.node, own_id=own_id) if request.node else None
            snapshots = await self._snapshots()
            snapshot = choose_snapshot(view, key, snapshots, request, node)
            plan = plan_restore(view, key, snapshot, node, request.origin, snapshots)
        async with aclosing(self._execute_plan(plan)) as responses:
            async for response in responses:
                if response.is_done or not plan.kept_name:
                    yield response

    async def load(
        self, requests: AsyncIterator[pb.LoadVolumeRequest], *, own_id: str
    ) -> AsyncGenerator[pb.RestoreVolumeResponse]:
        """Fills a volume from another volume's backup or an uploaded dump. Yields like `restore`."""
        view = self.store.view
        first = await anext(requests, pb.LoadVolumeRequest())
        node = find_node(view, first.node, own_id=own_id) if first.node else None
        if first.HasField("backup"):
            snapshot = choose_source(view, await self._snapshots(), first.backup)
            upload = None
        else:
            snapshot = pb.BackupSnapshot(kind=DUMP, size_bytes=first.size_bytes)
            upload = UploadedDump(requests)
        plan = plan_load(view, first, snapshot, node)
        plan.warnings += other_origin(snapshot, first.backup.origin)
        async with aclosing(self._execute_plan(plan, upload)) as responses:
            async for response in responses:
                yield response

    async def rehearse(
        self,
        snapshot: pb.BackupSnapshot,
        key: VolumeKey,
        home: pb.Node | None,
        snapshots: Sequence[pb.BackupSnapshot] = (),
    ) -> Loaded:
        """Fills scratch volumes from the snapshot, and removes them. Raises NoRoom and FailedPrecondition.

        `home` is the node with the present data, which is tried first. `snapshots` are all of the swarm.
        """
        view = self.store.view
        nodes = sorted(candidates(view, key), key=lambda node: (home is None or node.id != home.id, node.id))
        plan = replace(plan_restore(view, key, snapshot, nodes[0], "", snapshots), suffix=SCRATCH_SUFFIX)
        if snapshot.kind == DUMP and plan.service is not None:
            # The task that loads it has the service's secrets, and does not check the constraints itself.
            constraints = plan.service.spec.task_template.placement.constraints
            nodes = [node for node in nodes if node_matches(constraints, node)]
        # Nobody waits for a rehearsal, so it leaves the services more of their disk.
        needed_bytes = max(await self._needed_bytes(plan), 2 * snapshot.size_bytes + SPARE_BYTES)
        unnamed: set[str] = set()
        async with self.scratch.reserved(plan.filled_names):
            try:
                await self._clean_up(plan)
                for node in nodes[:NODES_TRIED_MAX]:
                    if (await self._inspect(node.id, plan.filled(key))).free_bytes >= needed_bytes:
                        plan.node = node
                        return await self._fill(plan, None, unnamed)
                raise NoRoom(f"no node has room for it: it needs {format_size(needed_bytes, 3)}")
            finally:
                with suppress(SwarmletError):
                    await run_to_completion(self._clean_up(plan, *unnamed))

    async def misplaced_data(self, service: pb.Service) -> list[str]:
        """Describes each anonymous volume with data that a running task has inside a named one."""
        view = self.store.view
        return [
            reason
            for task in filter(is_running, list(view.tasks.find("service", service.id)))
            for name, reason in inner_volumes(service.spec, task)
            if await has_data(view, self.agents, task.node_id, name)
        ]

    async def _snapshots(self) -> list[pb.BackupSnapshot]:
        return await self.restic.snapshots("--host", require_cluster(self.store.view).id)

    async def _execute_plan(
        self, plan: RestorePlan, upload: DumpSource | None = None
    ) -> AsyncGenerator[pb.RestoreVolumeResponse]:
        """Runs any restore. Yields the plan once it is checked, and the result once the data is in place.

        Until `_put_in_place`, only scratch volumes are written. So a backup that is damaged, a dump that does
        not load, or a client that leaves costs no present data, and the service keeps running meanwhile.
        """
        names = {key.name for key in plan.keys}
        if busy := names & self._filling:
            raise FailedPrecondition(f"volume {min(busy)} is being restored already")
        response = pb.RestoreVolumeResponse(
            snapshot=None if plan.kept_name else plan.snapshot,
            hostname=self.store.view.hostname(plan.node.id),
            volumes=sorted(names),
            move_id=new_id(self.rng) if plan.is_claimed else "",
        )
        unnamed: set[str] = set()
        # The next restore waits for this one's clean-up, instead of failing.
        async with self.scratch.reserved(plan.filled_names):
            self._filling |= names
            try:
                await self._prepare(plan)
                yield response
                result = deepcopy(response)
                result.warnings.extend(plan.warnings)
                if not plan.kept_name:
                    result.warnings.extend((await self._fill(plan, upload, unnamed)).warnings)
                    await self.scratch.until_unused(plan.filled_names)
                result.MergeFrom(await self._put_in_place(plan, response.move_id))
            finally:
                self._filling -= names
                with suppress(SwarmletError):
                    await run_to_completion(self._clean_up(plan, *unnamed))
        await self._await_database(plan, result)
        yield result

    async def _put_in_place(self, plan: RestorePlan, move_id: str) -> pb.RestoreVolumeResponse:
        """Gives the volumes their new data. The former data is never deleted: it is kept as superseded."""
        users = [task for key in plan.keys for task in users_of(self.store.view, key) if is_desired(task)]
        if plan.is_claimed:
            kept_volumes = await self._replace(plan, move_id)
        else:
            kept_volumes = await self._install(plan)
        if plan.kept_name:
            # It is not needed any more. After a move, the mover may have been first.
            with suppress(SwarmletError):
                removal = pb.VolumeCall(name=plan.kept_name, remove=True)
                await complete_call(self.store.view, self.agents, plan.node.id, removal)
        service_ids, warnings = starting_services(self.store.view, users, plan.node.id)
        return pb.RestoreVolumeResponse(
            is_done=True, kept=kept_volumes, service_ids=service_ids, warnings=warnings
        )

    async def _await_database(self, plan: RestorePlan, result: pb.RestoreVolumeResponse) -> None:
        """Waits until a database that was started again answers, and notes in the result if it does not."""
        view = self.store.view
        if require_cluster(view).recovery.holds_tasks:
            return
        loader_id = plan.service.id if plan.service else ""
        for service in writers_of(view, plan.keys[0]):
            policy = (
                plan.policy
                if service.id == loader_id and can_load(plan.policy)
                else backup_policy(service.spec)
            )
            if service.id not in result.service_ids or policy.database not in DATABASES:
                continue
            if reason := await until_database_answers(
                view, self.agents, service.id, DATABASES[policy.database]
            ):
                result.is_unanswered = True
                result.warnings.append(f"the database of {service.spec.name} does not answer: {reason}")

    async def _prepare(self, plan: RestorePlan) -> None:
        """Checks the restore's preconditions, including free space, and removes leftover scratch volumes."""
        view = self.store.view
        for key in plan.keys:
            if plan.is_claimed:
                check_replacement(view, key, plan.node)
                # One-off tasks and those that are stopping may have ended once the new volume is filled.
                users = _unstopped_users(view, plan, key)
                _refuse_users(view, key, [task for task in users if is_desired(task) and not task.one_off])
            else:
                check_not_moving(view, key.name)
                _refuse_users(view, key, _unstopped_users(view, plan, key))
        if plan.is_claimed:
            check_tasks_follow(view, plan)
        check_options(view, plan)
        if plan.kept_name:
            if not (await self._inspect(plan.node.id, plan.kept_name)).exists:
                raise NotFound(f"node {view.hostname(plan.node.id)} has no volume {plan.kept_name}")
            return
        if plan.snapshot.kind == VOLUME and plan.service is not None:
            # The service would keep using its image's own volume, whatever is restored around it.
            misplaced = await self.misplaced_data(plan.service)
            if misplaced:
                raise FailedPrecondition(f"a restore would not bring the data back: {misplaced[0]}")
        if plan.snapshot.kind == VOLUME and plan.is_copy:
            await self._check_files(plan)
        # An interrupted restore may have left a half-filled volume, which must not be filled further.
        await self._clean_up(plan)
        facts = await self._inspect(plan.node.id, plan.filled(plan.keys[0]))
        needed_bytes = await self._needed_bytes(plan)
        if facts.free_bytes < needed_bytes:
            raise NoRoom(
                f"node {view.hostname(plan.node.id)} has no room for the restored data: "
                f"it needs {format_size(needed_bytes, 3)}, and {format_size(facts.free_bytes, 3)} are free. "
                "Make room, or choose another node with --node"
            )

    async def _check_files(self, plan: RestorePlan) -> None:
        """Raises FailedPrecondition if a database's files would be replaced by files of another kind."""
        (key,) = plan.keys
        snapshot = plan.snapshot
        for service in writers_of(self.store.view, key):
            directory = directory_in(service.spec, key.name)
            if directory is None:
                continue
            patterns = file_patterns(volume_path(snapshot.volume))
            arguments = ["find", "--no-lock", "--json", "--snapshot", snapshot.id, *patterns]
            output = await self.restic.run(arguments, node_id=plan.node.id)
            families = families_with(
                match["path"] for result in json.loads(output) for match in result["matches"]
            )
            if directory.family not in families:
                contents = f"those of {families[0]}" if families else "no files of a database"
                raise FailedPrecondition(
                    f"service {service.spec.name} keeps the files of {directory.family} in volume "
                    f"{key.name}, but the backup of {snapshot.volume} has {contents}. Check both names"
                )

    async def _needed_bytes(self, plan: RestorePlan) -> int:
        """Estimates the disk space that the restore needs, with a reserve for the services in use."""
        view = self.store.view
        size_bytes = plan.snapshot.size_bytes
        if plan.snapshot.kind != DUMP:
            return size_bytes + SPARE_BYTES
        # A loaded dump also needs indexes and a log. The present data is the best guide to those.
        present_bytes = 0
        for key in plan.originals:
            existing = (copy for copy in copies_of(view, key.name) if copy.exists)
            unmarked = (copy for copy in existing if not copy.HasField("superseded"))
            ready = [copy for copy in unmarked if _is_node_ready(view, copy.node_id)]
            if present := max(ready, key=lambda copy: copy.is_current, default=None):
                # A node that has just failed still counts as ready, and may be the reason for the restore.
                with suppress(FailedPrecondition):
                    present_bytes += (await self._inspect(present.node_id, key.name)).size_bytes
        least_bytes = EMPTY_DATABASE_BYTES if plan.policy.database else 0
        return 2 * size_bytes + max(present_bytes, least_bytes) + SPARE_BYTES

    async def _fill(self, plan: RestorePlan, upload: DumpSource | None, unnamed: set[str]) -> Loaded:
        """Fills the scratch volumes from the snapshot or upload. Adds new anonymous volumes to `unnamed`."""
        snapshot = plan.snapshot
        node_id = plan.node.id
        key = plan.keys[0]
        if snapshot.kind == DUMP:
            assert plan.service is not None
            loader = DumpLoader(
                self.store,
                self.agents,
                self.runs,
                self.scratch,
                self.now,
                service=plan.service,
                policy=plan.policy,
                dump=upload or SavedDump(self.restic, snapshot, node_id),
                node_id=node_id,
                filled={plan.stands_for or volume.name: plan.filled(volume) for volume in plan.keys},
                target=key.name,
                is_copy=plan.is_copy,
                unnamed_volumes=unnamed,
            )
            return await loader.load()
        mount = pb.Mount(
            type=pb.MOUNT_TYPE_VOLUME, source=plan.filled(key), target=volume_path(snapshot.volume)
        )
        for task in users_of(self.store.view, key)[:1]:
            for used in local_mounts(task.spec):
                if used.source == key.name:
                    mount.volume_options.labels.update(used.volume_options.labels)
        # To "/", because a restore of the directory itself loses its owner and mode. Without a lock, so that
        # neither a stale one nor read-only credentials are in the way; restic verifies all that it reads.
        arguments = ["restore", "--no-lock", "--quiet", "--sparse", "--target", "/", snapshot.id]
        await self.restic.run(arguments, node_id=node_id, mounts=[mount])
        return Loaded()

    async def _replace(self, plan: RestorePlan, move_id: str) -> list[pb.Volume]:
        """Replaces claimed volumes through a move. Returns the superseded volumes with the former data."""
        view = self.store.view
        before: dict[VolumeKey, pb.VolumeClaimSpec] = {}

        def begin(tx: Transaction) -> None:
            # All volumes of one dump begin in one transaction, so no task starts on a mix of old and new.
            node = find_node(view, plan.node.id, own_id="")
            for key in plan.keys:
                _refuse_users(view, key, _unstopped_users(view, plan, key))
                begin_replacement(
                    tx, key, node, filled=plan.source(key), operation_id=move_id, now=self.now()
                )
                before[key] = (tx.get(pb.VolumeClaim, key.claim_id) or pb.VolumeClaim()).spec
            if plan.service is None or plan.is_copy:
                return
            # A restore of all that the service's backup saves has proved as much as a rehearsal would.
            saved = plan.service.backup_status.volumes
            if saved and {key.name for key in plan.keys}.issuperset(saved):
                with editing_status(tx, plan.service.id + REHEARSAL) as status:
                    status.last_success.FromDatetime(self.now())

        # If the client leaves now, the clean-up has to know whether the move has begun.
        await run_to_completion(self.store.update(begin))
        await self.store.until(lambda: not _are_moving(view, plan) or bool(_stall_reason(view, plan)))
        if reason := _stall_reason(view, plan):
            raise FailedPrecondition(f"the restore is not complete: {reason}")
        kept_volumes = []
        for key, old in before.items():
            move = (claim_of(view, key) or pb.VolumeClaim()).move
            if move.operation_id != move_id or move.state != pb.VOLUME_MOVE_STATE_DONE:
                raise FailedPrecondition(
                    f"volume {key.name} was not replaced: {move.error or 'it was moved'}"
                )
            # On another node, the former data keeps its name. On this one, it was renamed.
            was_here = old.node_id == plan.node.id
            if not was_here and view.nodes.get(old.node_id):
                kept_volumes.append(pb.Volume(name=key.name, hostname=old.hostname, is_current=True))
            kept_volumes += await self._kept_volume(plan.node.id, move.kept_as, was_current=was_here)
        return kept_volumes

    async def _install(self, plan: RestorePlan) -> list[pb.Volume]:
        """Replaces unclaimed, per-node volumes. Returns the volumes that keep the former data."""
        view = self.store.view
        kept_volumes = []
        for key in plan.keys:
            name = key.name
            mark = pb.VolumeMark(name=name, id=new_id(self.rng), successor=view.hostname(plan.node.id))
            # The files in a path without a claim may be anybody's, so the node does not move them aside.
            kept_as = "" if is_path(name) else kept_name(name, self.now())
            options = driver_options(view, name, plan.node.id)
            install = pb.VolumeInstall(filled=plan.source(key), kept_as=kept_as, mark=mark, options=options)
            call = pb.VolumeCall(name=name, install=install)
            await run_to_completion(complete_call(view, self.agents, plan.node.id, call))
            kept_volumes += await self._kept_volume(plan.node.id, install.kept_as, was_current=True)
        return kept_volumes

    async def _kept_volume(self, node_id: str, name: str, *, was_current: bool) -> list[pb.Volume]:
        """Returns a list of the volume that keeps the former data; empty if the node has no such volume."""
        exists = bool(name) and (await self._inspect(node_id, name)).exists
        hostname = self.store.view.hostname(node_id)
        return [pb.Volume(name=name, hostname=hostname, is_current=was_current)] if exists else []

    async def _clean_up(self, plan: RestorePlan, *unnamed: str) -> None:
        """Removes what is left of the new volumes, unless a move still needs them."""
        is_rehearsal = plan.suffix == SCRATCH_SUFFIX
        if is_rehearsal or not _are_moving(self.store.view, plan):
            await self.scratch.remove([*plan.filled_names, *unnamed], plan.node.id)

    async def _inspect(self, node_id: str, name: str) -> pb.VolumeFacts:
        return await inspect_volume(self.store.view, self.agents, node_id, name)


def _is_node_ready(view: Tables, node_id: str) -> bool:
    return (view.nodes.get(node_id) or pb.Node()).status.state == pb.NODE_STATE_READY


def _unstopped_users(view: Tables, plan: RestorePlan, key: VolumeKey) -> list[pb.Task]:
    """Returns the tasks that use the volume on the plan's node, and that the restore does not stop.

    A move stops those that follow the claim. The node replaces no volume that a container has mounted.
    """
    stopped_ids = {task.id for task in users_of(view, key)} if plan.is_claimed else set()
    tasks = filter(is_occupying, view.tasks.find("local_volume", key.name))
    return [task for task in tasks if task.node_id == plan.node.id and task.id not in stopped_ids]


def _refuse_users(view: Tables, key: VolumeKey, users: Sequence[pb.Task]) -> None:
    """Raises FailedPrecondition, with advice, if there is any such user of the volume."""
    for task in users:
        hostname = view.hostname(task.node_id)
        if task.service_name == BACKUP_SERVICE:
            raise FailedPrecondition(f"a backup reads volume {key.name} on {hostname}: try again after it")
        raise FailedPrecondition(
            f"service {task.service_name} uses volume {key.name} on {hostname}: first stop it there, for "
            f'example with "swarmlet service update --constraint-add node.hostname!={hostname} '
            f'{task.service_name}"'
        )


def _stall_reason(view: Tables, plan: RestorePlan) -> str:
    """Returns the error of a replacement that the leader keeps retrying; empty if there is none."""
    claims = (claim_of(view, key) or pb.VolumeClaim() for key in plan.keys)
    return next((claim.move.error for claim in claims if is_moving(claim)), "")


def _are_moving(view: Tables, plan: RestorePlan) -> bool:
    return any(is_moving(claim_of(view, key) or pb.VolumeClaim()) for key in plan.keys)
