"""`volume restore`: fills a new volume from the backup repository, then lets it replace the present one.

The present volume and its tasks are untouched until the new one is complete. The filling lasts as long as the
client's call; the replacement is a move, which any leader finishes. What a lost node or leader leaves of a
filling is removed by the next restore of that volume. A rehearsal is a filling without the replacement.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound, SwarmletError
from swarmlet.api.ids import new_id
from swarmlet.api.taskstate import is_desired, is_occupying, is_running
from swarmlet.control.agents import AgentCaller
from swarmlet.control.operations.dump_loader import DumpLoader, Loaded, has_data, inspect_volume
from swarmlet.control.operations.restic import Restic
from swarmlet.control.operations.runs import Runs
from swarmlet.control.operations.volume_calls import complete_call, node_with
from swarmlet.control.operations.volume_moves import (
    SPARE_BYTES,
    begin_replacement,
    check_replacement,
    is_kept_name,
    kept_name,
    starting_services,
)
from swarmlet.control.references import find_node
from swarmlet.control.resources.clusters import require_cluster
from swarmlet.control.resources.volumes import check_not_moving, key_of
from swarmlet.rules.backups.coverage import inner_volumes
from swarmlet.rules.backups.databases import dump_command, restore_command
from swarmlet.rules.backups.jobs import REHEARSAL
from swarmlet.rules.backups.layout import DUMP, FILLED_SUFFIX, SCRATCH_SUFFIX, VOLUME, newest, volume_path
from swarmlet.rules.constraints import node_matches
from swarmlet.rules.project_files import is_folder
from swarmlet.rules.volumes import (
    LOST,
    NAME_LENGTH_MAX,
    SHARED,
    VolumeKey,
    is_moving,
    local_mounts,
    volume_keys,
)
from swarmlet.store.backups import editing_status
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import claim_of, claimed_keys, placement_of, users_of
from swarmlet.util.locks import Locks
from swarmlet.util.quantities import format_size
from swarmlet.util.task_set import run_to_completion

NODES_TRIED_MAX = 10
UNUSED_TIMEOUT_SECONDS = 120.0
"""How long the tasks that have filled a volume may take to stop."""


class NoRoom(FailedPrecondition):
    """A node's disk is too full for the restored data."""


@dataclass
class _Plan:
    snapshot: pb.BackupSnapshot
    node: pb.Node
    keys: list[VolumeKey]
    """The volumes that are replaced: a dump fills all that belong to its service alone."""
    service: pb.Service | None
    is_claimed: bool
    """False for a copy that one node has for itself, as the tasks of a global service do."""
    kept_name: str = ""
    """The volume that has the data already, if it does not come from the snapshot."""
    suffix: str = FILLED_SUFFIX
    loader: DumpLoader | None = None

    def filled(self, key: VolumeKey) -> str:
        """Returns the name of the new volume for `key`."""
        return key.name[: NAME_LENGTH_MAX - len(self.suffix)] + self.suffix

    def source(self, key: VolumeKey) -> str:
        """Returns the name of the volume whose data replaces that of `key`."""
        return self.kept_name or self.filled(key)


@dataclass
class Restores:
    store: Store
    agents: AgentCaller
    runs: Runs
    restic: Restic
    now: Callable[[], datetime]
    rng: random.Random
    _filling: set[str] = field(default_factory=set)
    _locks: Locks = field(default_factory=Locks)
    """Held until the end of a restore's clean-up, for which the next one waits instead of failing."""

    async def restore(
        self, request: pb.RestoreVolumeRequest, *, own_id: str
    ) -> AsyncGenerator[pb.RestoreVolumeResponse, None]:
        """Yields the plan, and then the result. Raises NotFound, InvalidArgument, FailedPrecondition."""
        view, key = self.store.view, key_of(request.name, request.replica)
        if request.kept_name:
            yield await self._undo_restore(_plan_return(view, key, request, own_id))
            return
        node = find_node(view, request.node, own_id=own_id) if request.node else None
        snapshots = await self.restic.snapshots("--host", require_cluster(view).id)
        plan = _plan(view, key, _choose_snapshot(view, key, snapshots, request, node), node, request.origin)
        names = {each.name for each in plan.keys}
        if busy := names & self._filling:
            raise FailedPrecondition(f"volume {min(busy)} is being restored already")
        response = pb.RestoreVolumeResponse(
            snapshot=plan.snapshot, hostname=view.hostname(plan.node.id), volumes=sorted(names)
        )
        async with self._locks[min(names)]:
            self._filling |= names
            try:
                await self._prepare(plan)
                yield response
                result = deepcopy(response)
                result.warnings.extend((await self._fill(plan)).warnings)
                await self._until_unused(plan)
                result.MergeFrom(await self._put_in_place(plan))
            finally:
                self._filling -= names
                with suppress(SwarmletError):
                    await run_to_completion(self._clean_up(plan))
        yield result

    async def rehearse(self, snapshot: pb.BackupSnapshot, key: VolumeKey, home: pb.Node | None) -> Loaded:
        """Fills scratch volumes from the snapshot, and removes them. Raises NoRoom and FailedPrecondition.

        `home` is the node with the present data, which is tried first.
        """
        view = self.store.view
        nodes = sorted(_candidates(view, key), key=lambda node: (home is None or node.id != home.id, node.id))
        plan = replace(_plan(view, key, snapshot, nodes[0], ""), suffix=SCRATCH_SUFFIX)
        # The disk is shared with services in use. A loaded dump also needs indexes and a log.
        needed_bytes = 2 * snapshot.size_bytes + SPARE_BYTES
        if snapshot.kind == DUMP and home is not None and home.status.state == pb.NODE_STATE_READY:
            needed_bytes += sum([(await self._inspect(home.id, each.name)).size_bytes for each in plan.keys])
        try:
            await self._clean_up(plan)
            for node in nodes[:NODES_TRIED_MAX]:
                if (await self._inspect(node.id, plan.filled(key))).free_bytes >= needed_bytes:
                    plan.node = node
                    return await self._fill(plan)
            raise NoRoom(f"no node has room for it: it needs {format_size(needed_bytes, 3)}")
        finally:
            with suppress(SwarmletError):
                await run_to_completion(self._clean_up(plan))

    async def misplaced_data(self, service: pb.Service) -> list[str]:
        """Says where running tasks have data in their image's own volume, inside a named one."""
        view = self.store.view
        return [
            reason
            for task in filter(is_running, list(view.tasks.find("service", service.id)))
            for name, reason in inner_volumes(service.spec, task)
            if await has_data(view, self.agents, task.node_id, name)
        ]

    async def _undo_restore(self, plan: _Plan) -> pb.RestoreVolumeResponse:
        """Gives a volume the data that an earlier restore has kept. If that fails, the data stays there."""
        view, (key,) = self.store.view, plan.keys
        if not plan.is_claimed:
            _check_unused(view, key, plan.node)
        if not (await self._inspect(plan.node.id, plan.kept_name)).exists:
            raise NotFound(f"node {view.hostname(plan.node.id)} has no volume {plan.kept_name}")
        result = await self._put_in_place(plan)
        # It is empty now. After a move, the mover may have been first.
        with suppress(SwarmletError):
            removal = pb.VolumeCall(name=plan.kept_name, remove=True)
            await complete_call(view, self.agents, plan.node.id, removal)
        result.hostname, result.volumes[:] = view.hostname(plan.node.id), [key.name]
        return result

    async def _put_in_place(self, plan: _Plan) -> pb.RestoreVolumeResponse:
        users = [task for key in plan.keys for task in users_of(self.store.view, key) if is_desired(task)]
        kept = await (self._replace(plan) if plan.is_claimed else self._install(plan))
        service_ids, warnings = starting_services(self.store.view, users, plan.node.id)
        return pb.RestoreVolumeResponse(is_done=True, kept=kept, service_ids=service_ids, warnings=warnings)

    async def _prepare(self, plan: _Plan) -> None:
        """Checks all that can be known before the data is read."""
        view, hostname = self.store.view, self.store.view.hostname(plan.node.id)
        for key in plan.keys:
            (check_replacement if plan.is_claimed else _check_unused)(view, key, plan.node)
        if (
            plan.snapshot.kind == VOLUME
            and plan.service
            and (found := await self.misplaced_data(plan.service))
        ):
            raise FailedPrecondition(f"a restore would not bring the data back: {found[0]}")
        await self._clean_up(plan)
        facts = await self._inspect(plan.node.id, plan.filled(plan.keys[0]))
        if facts.free_bytes < plan.snapshot.size_bytes + SPARE_BYTES:
            raise NoRoom(
                f"node {hostname} has no room for the backup of {format_size(plan.snapshot.size_bytes, 3)}: "
                f"{format_size(facts.free_bytes, 3)} are free. Make room, or choose another node with --node"
            )

    async def _fill(self, plan: _Plan) -> Loaded:
        snapshot, node_id = plan.snapshot, plan.node.id
        filled = {key.name: plan.filled(key) for key in plan.keys}
        if snapshot.kind == DUMP:
            assert plan.service is not None
            plan.loader = DumpLoader(
                self.store, self.agents, self.runs, self.restic, plan.service, node_id, filled
            )
            return await plan.loader.load(snapshot, self.now())
        mount = pb.Mount(
            type=pb.MOUNT_TYPE_VOLUME, source=filled[snapshot.volume], target=volume_path(snapshot.volume)
        )
        for task in users_of(self.store.view, plan.keys[0])[:1]:
            for used in local_mounts(task.spec):
                if used.source == snapshot.volume:
                    mount.volume_options.labels.update(used.volume_options.labels)
        # To "/", because a restore of the directory itself loses its owner and mode. Without a lock, so that
        # neither a stale one nor read-only credentials are in the way; restic verifies all that it reads.
        arguments = ["restore", "--no-lock", "--quiet", "--sparse", "--target", "/", snapshot.id]
        await self.restic.run(arguments, node_id=node_id, mounts=[mount])
        return Loaded()

    async def _replace(self, plan: _Plan) -> list[pb.Volume]:
        """Moves the claims. Returns the copies that are kept as superseded."""
        view, move_id = self.store.view, new_id(self.rng)
        before = {key: claim_of(view, key) for key in plan.keys}

        def begin(tx: Transaction) -> None:
            node = find_node(view, plan.node.id, own_id="")
            for key in plan.keys:
                begin_replacement(
                    tx, key, node, filled=plan.source(key), operation_id=move_id, now=self.now()
                )
            saved = plan.service.backup_status.volumes if plan.service else ()
            if plan.service and saved and {key.name for key in plan.keys}.issuperset(saved):
                with editing_status(tx, plan.service.id + REHEARSAL) as status:
                    status.last_success.FromDatetime(self.now())

        # If the client leaves now, the clean-up has to know whether the move has begun.
        await run_to_completion(self.store.update(begin))
        await self.store.until(lambda: not _are_moving(view, plan))
        kept = []
        for key, old in before.items():
            move = (claim_of(view, key) or pb.VolumeClaim()).move
            if move.operation_id != move_id or move.state != pb.VOLUME_MOVE_STATE_DONE:
                raise FailedPrecondition(
                    f"volume {key.name} was not replaced: {move.error or 'it was moved'}"
                )
            was_here = old is None or old.spec.node_id == plan.node.id
            if old is not None and not was_here and view.nodes.get(old.spec.node_id):
                kept.append(pb.Volume(name=key.name, hostname=old.spec.hostname, is_current=True))
            kept += await self._kept(plan.node.id, move.kept_as, was_current=was_here)
        return kept

    async def _install(self, plan: _Plan) -> list[pb.Volume]:
        """Replaces a node's own copies, which have no claim. Returns those that are kept as superseded."""
        view, kept = self.store.view, []
        for key in plan.keys:
            name = key.name
            mark = pb.VolumeMark(name=name, id=new_id(self.rng), successor=view.hostname(plan.node.id))
            install = pb.VolumeInstall(
                filled=plan.source(key), kept_as=kept_name(name, self.now()), mark=mark
            )
            call = pb.VolumeCall(name=name, install=install)
            await run_to_completion(complete_call(view, self.agents, plan.node.id, call))
            kept += await self._kept(plan.node.id, install.kept_as, was_current=True)
        return kept

    async def _kept(self, node_id: str, name: str, *, was_current: bool) -> list[pb.Volume]:
        exists = (await self._inspect(node_id, name)).exists
        hostname = self.store.view.hostname(node_id)
        return [pb.Volume(name=name, hostname=hostname, is_current=was_current)] if exists else []

    async def _clean_up(self, plan: _Plan) -> None:
        """Removes what is left of the new volumes, unless a move still needs them."""
        if plan.suffix == SCRATCH_SUFFIX or not _are_moving(self.store.view, plan):
            await self._until_unused(plan)
            await self._remove_filled(plan)

    async def _remove_filled(self, plan: _Plan) -> None:
        view = self.store.view
        unnamed = plan.loader.task.status.container_status.unnamed_volumes if plan.loader else ()
        for name in (*map(plan.filled, plan.keys), *(volume.name for volume in unnamed)):
            holders = [n.id for n in view.nodes.find("volume", name) if n.status.state == pb.NODE_STATE_READY]
            for node_id in {plan.node.id, *holders}:
                if (await self._inspect(node_id, name)).exists:
                    await complete_call(view, self.agents, node_id, pb.VolumeCall(name=name, remove=True))

    async def _until_unused(self, plan: _Plan) -> None:
        """Waits until no task writes to the new volumes any more."""
        view, names = self.store.view, [plan.filled(key) for key in plan.keys]

        def is_writing(task: pb.Task) -> bool:
            node = view.nodes.get(task.node_id)
            return is_occupying(task) and node is not None and node.status.state != pb.NODE_STATE_DOWN

        try:
            async with asyncio.timeout(UNUSED_TIMEOUT_SECONDS):
                await self.store.until(
                    lambda: (
                        not any(
                            is_writing(t) for name in names for t in view.tasks.find("local_volume", name)
                        )
                    )
                )
        except TimeoutError:
            raise FailedPrecondition(f"a task still uses volume {names[0]}: try again later") from None

    async def _inspect(self, node_id: str, name: str) -> pb.VolumeFacts:
        return await inspect_volume(self.store.view, self.agents, node_id, name)


def _choose_snapshot(
    view: Tables,
    key: VolumeKey,
    snapshots: Sequence[pb.BackupSnapshot],
    request: pb.RestoreVolumeRequest,
    node: pb.Node | None,
) -> pb.BackupSnapshot:
    """Returns the newest one of the volume's files, or of a dump of a service that writes to it."""
    found = [s for s in snapshots if s.kind == VOLUME and VolumeKey(s.volume, s.replica or SHARED) == key]
    writers = _writers(view, key)
    dumps = [each for each in snapshots if any(is_dump_of(view, each, service) for service in writers)]
    saver = view.services.by_name(found[-1].service) if found else None
    # A dump says nothing of a shared volume whose files another service backs up.
    if saver is None or dump_command(saver.spec.backup):
        found = sorted([*found, *dumps], key=lambda each: each.time.ToNanoseconds())
    at = request.at.ToDatetime(UTC) if request.HasField("at") else None
    chosen = newest(found, at)
    if chosen is not None and chosen.node:
        claimed = (claim_of(view, key) or pb.VolumeClaim()).spec.hostname.removesuffix(LOST)
        origin = request.origin or claimed or (view.hostname(node.id) if node is not None else "")
        origins = sorted({each.node for each in found} - {""})
        if origin not in origins:
            raise (NotFound if request.origin else InvalidArgument)(
                f"volume {key.name} has backups only of {', '.join(origins)}: choose one with --origin"
            )
        chosen = newest([each for each in found if each.node == origin], at)
    if chosen is None:
        raise NotFound(f"volume {key.name} has no backup{_hint(view, snapshots, found)}")
    return chosen


def _hint(view: Tables, snapshots: Sequence[pb.BackupSnapshot], found: Sequence[pb.BackupSnapshot]) -> str:
    if found:
        return f" that old; its oldest is of {found[0].time.ToDatetime():%Y-%m-%d %H:%M:%S} UTC"
    removed = {s.service for s in snapshots if s.kind == DUMP and view.services.by_name(s.service) is None}
    names = ", ".join(sorted(removed))
    return f" (a dump of {names} is found only once that service exists)" if removed else ""


def _plan(
    view: Tables, key: VolumeKey, snapshot: pb.BackupSnapshot, node: pb.Node | None, origin: str
) -> _Plan:
    service, keys = view.services.by_name(snapshot.service), [key]
    if snapshot.kind == DUMP:
        service = service or next((s for s in _writers(view, key) if is_dump_of(view, snapshot, s)), None)
        if service is None:
            raise NotFound(f"service {snapshot.service} was removed: deploy it, so that it can load its dump")
        name = service.spec.name
        if not restore_command(service.spec.backup):
            raise FailedPrecondition(
                f"the backup is a dump, and service {name} has no command that loads it: set one "
                f'with "swarmlet service update --backup-restore-command COMMAND {name}", or '
                f'get it as a file with "swarmlet backup export {snapshot.service}"'
            )
        shared = {each for other in view.services if other.id != service.id for each in written_keys(other)}
        keys += [each for each in written_keys(service) if each != key and each not in shared]
    is_global = service is not None and service.spec.mode.HasField("global")
    is_claimed = claim_of(view, key) is not None or not (snapshot.node or origin or is_global)
    if node is None and not is_claimed:
        raise InvalidArgument(f"each node has its own volume {key.name}: choose one with --node")
    return _Plan(snapshot, node or _choose_node(view, key), keys, service, is_claimed)


def _plan_return(view: Tables, key: VolumeKey, request: pb.RestoreVolumeRequest, own_id: str) -> _Plan:
    name = request.kept_name
    if request.HasField("at") or request.origin:
        raise InvalidArgument("--from takes no backup, so it cannot be combined with --at or --origin")
    if not is_kept_name(name, key.name):
        raise InvalidArgument(
            f"--from needs the former data that a restore has kept, {key.name}.superseded-TIME in "
            f'"swarmlet volume ls". For a copy on another node, use "swarmlet volume claim --force"'
        )
    node = find_node(view, node_with(view, name, request.node, own_id=own_id, uses_claim=False), own_id="")
    if claims := view.volume_claims.find("name", name):
        raise FailedPrecondition(
            f"volume {name} is claimed on {claims[0].spec.hostname}, for use by its own name"
        )
    return _Plan(pb.BackupSnapshot(), node, [key], None, claim_of(view, key) is not None, name)


def written_keys(service: pb.Service) -> list[VolumeKey]:
    """Returns the local volumes that the service's first replica writes to."""
    template = service.spec.task_template
    task = pb.Task(
        slot=1, service_id=service.id, service_name=service.spec.name, service_labels=service.spec.labels
    )
    task.spec.container_spec.mounts.extend(
        m for m in local_mounts(template) if not (m.read_only or is_folder(m))
    )
    return volume_keys(task, template.placement)


def _writers(view: Tables, key: VolumeKey) -> list[pb.Service]:
    return [service for service in view.services if key in written_keys(service)]


def dumped_volumes(service: pb.Service) -> str:
    """Returns the names of the service's volumes, as its dumps record them."""
    return "+".join(sorted(key.name for key in written_keys(service)))


def is_dump_of(view: Tables, snapshot: pb.BackupSnapshot, service: pb.Service) -> bool:
    """Whether the service has made this dump, or took over all volumes of the removed one that did."""
    if snapshot.kind != DUMP:
        return False
    if maker := view.services.by_name(snapshot.service):
        return maker.id == service.id
    makes_dumps = bool(dump_command(service.spec.backup))
    return makes_dumps and bool(snapshot.volume) and snapshot.volume == dumped_volumes(service)


def _choose_node(view: Tables, key: VolumeKey) -> pb.Node:
    """Returns the volume's node if that can run its tasks, else the best of those that can."""
    users = [task for task in users_of(view, key) if is_desired(task)]
    claimed_id = (claim_of(view, key) or pb.VolumeClaim()).spec.node_id
    others = (claim_of(view, other) for task in users for other in claimed_keys(view, task))
    with_others = {claim.spec.node_id for claim in others if claim is not None}
    successors = {
        host.hostname for host in require_cluster(view).recovery.hosts if claimed_id in host.replaces
    }
    return max(
        _candidates(view, key),
        key=lambda node: (
            node.id == claimed_id,
            any(task.node_id == node.id for task in users),
            node.id in with_others,
            node.description.hostname in successors,
            key.name in node.description.volumes.names,
            node.description.hostname,
        ),
    )


def _candidates(view: Tables, key: VolumeKey) -> list[pb.Node]:
    """Returns the nodes that could run the volume's tasks. Raises FailedPrecondition if there is none."""
    users = [task for task in users_of(view, key) if is_desired(task)]
    claims = [claim.spec for claim in view.volume_claims.find("name", key.name) if not claim.spec.released]
    taken = {claim.node_id for claim in claims if claim.replica != key.replica}
    nodes = [
        node
        for node in view.nodes
        if node.status.state == pb.NODE_STATE_READY
        and node.spec.availability == pb.NODE_AVAILABILITY_ACTIVE
        and node.id not in taken
        and all(node_matches(placement_of(view, task).constraints, node) for task in users)
    ]
    if not nodes:
        raise FailedPrecondition(f"no active node meets the constraints of the services of volume {key.name}")
    return nodes


def _check_unused(view: Tables, key: VolumeKey, node: pb.Node) -> None:
    check_not_moving(view, key.name)
    for task in view.tasks.find("local_volume", key.name):
        if task.node_id == node.id and is_occupying(task):
            hostname = view.hostname(node.id)
            raise FailedPrecondition(
                f"service {task.service_name} uses volume {key.name} on {hostname}: first stop it there, for "
                f'example with "swarmlet service update --constraint-add node.hostname!={hostname}"'
            )


def _are_moving(view: Tables, plan: _Plan) -> bool:
    return any(is_moving(claim_of(view, key) or pb.VolumeClaim()) for key in plan.keys)
