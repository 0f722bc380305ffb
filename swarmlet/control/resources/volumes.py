"""Local volumes: listed for the whole swarm, claimed and released."""

import posixpath
from collections.abc import Sequence

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmlet.api.taskstate import is_desired, is_occupying
from swarmlet.control import filters
from swarmlet.control.base import ControlBase, cooperatively
from swarmlet.control.references import find_node
from swarmlet.control.validation.moving_volumes import check_not_moving
from swarmlet.rules.data.backup_coverage import saved_volumes
from swarmlet.rules.data.inventories import lacks_volume
from swarmlet.rules.data.storage import is_data_path
from swarmlet.rules.data.volumes import (
    NAME,
    SHARED,
    VolumeKey,
    describe_claimed,
    describe_mark,
    expected_node_id,
    is_path,
    volume_argument,
)
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.nodes.departure import takes_tasks
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import Transaction
from swarmlet.store.volumes import (
    CLAIMS_MAX,
    claim_count,
    claim_of,
    holders_of,
    is_serving,
    is_superseded,
    makes_claim,
    marks_of,
    placement_of,
    split_marks,
    users_elsewhere,
    users_of,
    without_former,
    write_claim,
)

_FILTERS = frozenset({"name", "node"})
_NAMES_MAX = 20
_PATH_LENGTH_MAX = 4096


class Volumes(ControlBase):
    async def list_volumes(self, request: pb.ListVolumesRequest) -> pb.ListVolumesResponse:
        view = self.store.view
        desired = filters.read_filters(request.filters, _FILTERS)
        nodes = {
            find_host(view, reference, own_id=self.consensus.node_id).id
            for reference in desired.get("node", ())
        }
        names = {*view.nodes.index_keys("volume"), *view.volume_claims.index_keys("name")}
        response = pb.ListVolumesResponse()
        matching_names = sorted(await filters.matching_names(names, desired.get("name", ())))
        async for name in cooperatively(matching_names):
            response.volumes.extend(
                volume for volume in copies_of(view, name) if not nodes or volume.node_id in nodes
            )
        return response

    async def claim_volume(self, request: pb.ClaimVolumeRequest) -> pb.ClaimVolumeResponse:
        """Pins a volume or path to a node without copying data, and evicts tasks that use another copy."""
        key = claim_key(request.name, request.replica)
        warnings: list[str] = []

        def claim(transaction: Transaction) -> None:
            view = transaction.view
            check_not_moving(view, key.name)
            if request.expected_hostname:
                _claim_for_expected(transaction, key, request.expected_hostname)
                return
            node = find_host(view, request.node, own_id=self.consensus.node_id)
            if is_path(key.name):
                _check_path_claim(view, key, node, is_forced=request.force)
            _check_claim(view, key, node, is_forced=request.force or is_path(key.name))
            elsewhere = users_elsewhere(view, key, node.id)
            _check_can_take_over(view, node, elsewhere)
            warnings[:] = _claim_warnings(view, key, node, elsewhere)
            marks = marks_of(view, key.name, node)
            owner = request.owner if request.HasField("owner") else None
            write_claim(transaction, key, node, has_data=True, owner=owner)
            written = transaction.get(pb.VolumeClaim, key.claim_id)
            assert written is not None
            with transaction.edit(written) as changed:
                changed.evicts_tasks = bool(elsewhere)
                changed.pending_marks.extend(split_marks(view, written, elsewhere))
                changed.database = ""
                if marks:
                    changed.voided_marks[:] = [mark.id for mark in marks]
                elif is_path(key.name):
                    changed.chosen_at.FromDatetime(self.now())

        index = await self._commit(request.operation_id, claim)
        return pb.ClaimVolumeResponse(index=index, warnings=warnings)

    async def release_volume(self, request: pb.ReleaseVolumeRequest) -> pb.ReleaseVolumeResponse:
        """Releases a volume's claim, and keeps its data. Refused while a pinned task uses the volume."""
        key = claim_key(request.name, request.replica)
        warnings: list[str] = []

        def release(transaction: Transaction) -> None:
            view = transaction.view
            check_not_moving(view, key.name)
            claims = [
                claim.spec for claim in view.volume_claims.find("name", key.name) if not claim.spec.released
            ]
            if not request.replica and any(spec.replica != SHARED for spec in claims):
                places = sorted((spec.replica, spec.hostname) for spec in claims)[:_NAMES_MAX]
                raise FailedPrecondition(
                    f"each replica has its own {describe_claimed(key.name)}: choose one with "
                    f'"swarmlet volume release '
                    f'--replica N {key.name}" ({", ".join(f"{slot} on {host}" for slot, host in places)})'
                )
            claim = claim_of(view, key)
            if claim is None:
                raise NotFound(
                    f'{describe_claimed(key.name)} has no claim{_of_replica(key)}: see "swarmlet volume ls"'
                )
            for task in users_of(view, key):
                if is_serving(view, task) and makes_claim(view, task, key.name):
                    raise FailedPrecondition(
                        f"{describe_claimed(key.name)} is in use by service {task.service_name}, which would "
                        "claim it again: scale that to 0 first, or update it with --pin-volumes=false"
                    )
            warnings[:] = [_release_warning(view, claim)]
            with transaction.edit(claim) as changed:
                changed.spec.released = True

        index = await self._commit(request.operation_id, release)
        return pb.ReleaseVolumeResponse(index=index, warnings=warnings)


def _check_can_take_over(view: Tables, node: pb.Node, elsewhere: Sequence[pb.Task]) -> None:
    """Raises FailedPrecondition if claiming a volume stops a service that cannot run on `node`.

    `elsewhere` are the tasks that use the volume on other nodes; only serving ones count.
    """
    serving = [task for task in elsewhere if is_serving(view, task)]
    names = sorted({task.service_name for task in serving})[:_NAMES_MAX]
    if names and not takes_tasks(node):
        raise FailedPrecondition(
            f"{view.hostname(node.id)} takes no tasks now, so the claim would stop {', '.join(names)}: "
            'wait until "swarmlet node ls" shows that node as Ready and Active'
        )
    for task in serving:
        if not node_matches(placement_of(view, task).constraints, node):
            raise FailedPrecondition(
                f"the constraints of service {task.service_name} exclude {view.hostname(node.id)}, so the "
                "claim would stop it: choose another node, or first let the service run on both"
            )


def _claim_warnings(view: Tables, key: VolumeKey, node: pb.Node, elsewhere: Sequence[pb.Task]) -> list[str]:
    """Returns the warnings for claiming a volume: replaced tasks, the old copy, and stale backups."""
    warnings = [
        f"the tasks of {name} that use another node's copy are replaced now"
        for name in sorted({task.service_name for task in elsewhere})
    ]
    former_claim = claim_of(view, key)
    if former_claim is None and elsewhere:
        hostnames = ", ".join(sorted({view.hostname(task.node_id) for task in elsewhere}))
        warnings.append(f"what they have written stays on {hostnames}, and is not merged into this copy")
    if (
        former_claim is None
        or not former_claim.has_data
        or former_claim.spec.node_id == node.id
        or is_path(key.name)
    ):
        return warnings
    hostname = former_claim.spec.hostname
    if view.nodes.get(former_claim.spec.node_id) is not None:
        undo_command = f"swarmlet volume claim --force {volume_argument(key)} {hostname}"
        warnings.append(f'the copy on {hostname} is kept, and "{undo_command}" returns to it')
    if saved := sorted(service.spec.name for service in view.services if key.name in saved_volumes(service)):
        command = f"swarmlet backup now {' '.join(saved)}"
        warnings.append(f'a restore may bring back the data of {hostname} until you run "{command}"')
    return warnings


def _release_warning(view: Tables, claim: pb.VolumeClaim) -> str:
    """Returns a warning that says where a released volume's data stays, and what its next task gets."""
    name = claim.spec.name
    where = "was on the removed node" if view.nodes.get(claim.spec.node_id) is None else "stays on"
    stays = f"the data of {describe_claimed(name)} {where} {claim.spec.hostname}"
    others = [copy for copy in copies_of(view, name) if copy.exists and not copy.HasField("claim")]
    if not others:
        return f"{stays}; its next task may start on another node, without that data"
    copies_text = ", ".join(
        f"{copy.hostname} ({describe_mark(copy.superseded)})"
        if copy.HasField("superseded")
        else copy.hostname
        for copy in others[:_NAMES_MAX]
    )
    return (
        f"{stays}. Another copy is on {copies_text}, so its pinned tasks wait until you choose a node with "
        f'"swarmlet volume claim --force {volume_argument(claim.spec)} NODE"; on a node without a copy they '
        "start without data"
    )


def copies_of(view: Tables, name: str) -> list[pb.Volume]:
    """The volumes of this name: one for each node that has it or is claimed for it."""
    claims = {
        claim.spec.node_id: claim
        for claim in view.volume_claims.find("name", name)
        if not claim.spec.released
    }
    copies = {
        node_id: pb.Volume(name=name, node_id=node_id, hostname=claim.spec.hostname, claim=claim)
        for node_id, claim in claims.items()
    }
    for node_id, claim in claims.items() if is_path(name) else ():
        # Nodes do not list their paths.
        copies[node_id].exists = claim.has_data and view.nodes.get(node_id) is not None
    for node in holders_of(view, name):
        copy = copies.setdefault(node.id, pb.Volume(name=name, node_id=node.id))
        copy.hostname = view.hostname(node.id)
        copy.exists = True
        for unnamed in (volume for volume in node.description.volumes.unnamed if volume.name == name):
            copy.unnamed.CopyFrom(unnamed)
        if marks := marks_of(view, name, node):
            copy.superseded.CopyFrom(marks[0])
    for copy in copies.values():
        if copy.claim.HasField("owner"):
            copy.unnamed.MergeFrom(copy.claim.owner)
    unmarked = [copy for copy in copies.values() if not copy.HasField("superseded")]
    # Without a claim, a node's copy is known to be current only if those of all other nodes are superseded.
    has_superseded_all = len(unmarked) == 1 and len(copies) > 1
    for copy in unmarked:
        copy.is_current = copy.exists and (copy.HasField("claim") or has_superseded_all)
    for task in view.tasks.find("local_volume", name):
        # An unassigned task waits for the node that has the claim.
        places = [task.node_id] if task.node_id else claims
        for user in filter(None, map(copies.get, places)):
            if (is_occupying(task) or is_desired(task)) and task.service_name not in user.services:
                user.services.append(task.service_name)
    return sorted(copies.values(), key=lambda copy: (copy.hostname, copy.node_id))


def find_host(view: Tables, reference: str, *, own_id: str) -> pb.Node:
    """Finds a node by id, name, hostname or "self", which means `own_id`.

    The hostname of a host that has joined again means its new node. Raises NotFound or InvalidArgument.
    """
    namesakes = without_former(view.nodes.find("hostname", reference))
    return namesakes[0] if len(namesakes) == 1 else find_node(view, reference, own_id=own_id)


def _claim_for_expected(transaction: Transaction, key: VolumeKey, hostname: str) -> None:
    """Claims a volume for a host that has not joined yet. Only another such claim is replaced."""
    view = transaction.view
    claim = claim_of(transaction.view, key)
    key_of(key.name)
    if not NAME.fullmatch(hostname):
        raise InvalidArgument(f"invalid hostname {hostname[:300]!r}")
    if view.nodes.count("hostname", hostname):
        raise FailedPrecondition(f"{hostname} has joined already: claim the volume for its node")
    if claim is not None and claim.spec.node_id != expected_node_id(claim.spec.hostname):
        raise FailedPrecondition(
            f'volume {key.name} is claimed for {claim.spec.hostname}: "swarmlet volume release" ends that'
        )
    node = pb.Node(id=expected_node_id(hostname), description=pb.NodeDescription(hostname=hostname))
    _check_claim(view, key, node, is_forced=True)
    write_claim(transaction, key, node, has_data=True)


def _check_path_claim(view: Tables, key: VolumeKey, node: pb.Node, *, is_forced: bool) -> None:
    """Raises FailedPrecondition for a system path or, unless forced, a path claimed for another node."""
    hostname = view.hostname(node.id)
    claim = claim_of(view, key)
    if not is_data_path(key.name):
        raise FailedPrecondition(f"path {key.name} belongs to the system, and holds no task on its node")
    if claim is not None and claim.spec.node_id != node.id and not is_forced:
        raise FailedPrecondition(
            f"path {key.name} is claimed for {claim.spec.hostname}: copy it to {hostname} yourself; "
            f"with --force, tasks use what {hostname} has there"
        )


def _check_claim(view: Tables, key: VolumeKey, node: pb.Node, *, is_forced: bool) -> None:
    """Raises FailedPrecondition if the volume cannot be claimed for the node.

    `is_forced` skips the checks for stale or missing data, but not the limit on claims or replica conflicts.
    """
    hostname = view.hostname(node.id)
    claim = claim_of(view, key)
    if claim is None and claim_count(view) >= CLAIMS_MAX:
        raise FailedPrecondition(f"there are {CLAIMS_MAX} claims already: remove volumes that nothing needs")
    for other in (
        stored.spec for stored in view.volume_claims.find("name", key.name) if not stored.spec.released
    ):
        if other.node_id == node.id and other.replica != key.replica:
            raise FailedPrecondition(
                f"{describe_claimed(key.name)} on {hostname} belongs to replica {other.replica}: "
                "choose another node"
            )
    if is_forced:
        return
    # A claim copies nothing. Each further check finds a case in which tasks would get old or no data.
    if marks := marks_of(view, key.name, node):
        raise FailedPrecondition(
            f"volume {key.name} on {hostname} was {describe_mark(marks[0])}, and lacks what was written "
            "since; with --force, tasks use this old data"
        )
    claimed = view.nodes.get(claim.spec.node_id) if claim is not None else None
    is_outdated = claimed is not None and is_superseded(view, key.name, claimed)
    if claim is not None and claim.spec.node_id != node.id and not is_outdated:
        raise FailedPrecondition(
            f'volume {key.name} is claimed for {claim.spec.hostname}: "swarmlet volume move" takes its data '
            f"along; with --force, tasks use what {hostname} has instead"
        )
    if lacks_volume(node, key.name) and view.nodes.count("volume", key.name):
        holders = ", ".join(sorted(view.hostname(holder.id) for holder in holders_of(view, key.name)))
        raise FailedPrecondition(
            f"volume {key.name} is not on {hostname}, but on {holders}; with --force, tasks start on "
            f"{hostname} with an empty one"
        )


def claim_key(name: str, replica: int = SHARED) -> VolumeKey:
    """Returns the key of a volume or a path. Raises InvalidArgument."""
    if is_path(name) and len(name) <= _PATH_LENGTH_MAX and name.isprintable():
        return VolumeKey(posixpath.normpath(name), replica or SHARED)
    return key_of(name, replica)


def key_of(name: str, replica: int = SHARED) -> VolumeKey:
    """Returns the key of a volume. Raises InvalidArgument."""
    if is_path(name):
        raise InvalidArgument(
            f"{name[:300]!r} is a bind mount, whose files Swarmlet does not copy: stop its services, "
            'copy it yourself, and name its new node with "swarmlet volume claim --force PATH NODE"'
        )
    if not NAME.fullmatch(name):
        raise InvalidArgument(f"invalid volume name {name[:300]!r}: use up to 255 of a-z, A-Z, 0-9 and _.-")
    return VolumeKey(name, replica or SHARED)


def _of_replica(key: VolumeKey) -> str:
    """Returns " for replica N" for a message; empty for the shared claim."""
    return "" if key.replica == SHARED else f" for replica {key.replica}"
