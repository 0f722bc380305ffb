"""Checks that volumes can be moved, and stores the move in their claims, for `manager.volumes.mover`.

A volume and its companions (`volume_companions`) begin in one transaction, and have one operation id.
"""

import re
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound, SwarmletError
from swarmlet.api.taskstate import is_desired, is_occupying
from swarmlet.api.tasktemplates import context_for, expand
from swarmlet.api.updatestate import UPDATING
from swarmlet.control.agents import RESPONSE_TIMEOUT_SECONDS, AgentCaller, TransientError
from swarmlet.control.operations.volume_calls import inspect_volume
from swarmlet.control.operations.volume_companions import (
    describe_move,
    idle_tasks,
    slots_of_volumes,
    with_companions,
)
from swarmlet.control.resources.volumes import copies_of, find_host, key_of
from swarmlet.control.validation.moving_volumes import check_not_moving
from swarmlet.placement.fit import NEW_DATA_FILTERS, model_task, why_never_fit, why_unfit
from swarmlet.rules.data.volumes import (
    NAME_LENGTH_MAX,
    VolumeKey,
    describe_claimed,
    is_moving,
    is_path,
    local_mounts,
    volume_argument,
)
from swarmlet.rules.services.revision import Revision
from swarmlet.rules.services.unpinned_images import may_be_local
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.volumes import (
    awaited_claims,
    can_mark,
    claim_of,
    holders_of,
    is_superseded,
    is_unwritten,
    mounts_writable,
    other_claims,
    users_of,
    way_off_node,
    write_claim,
    written_copies,
)
from swarmlet.util.quantities import format_size

SPARE_BYTES = 16 << 20
"""What the target's disk must have left after the move."""

_PLACEMENT_ADVICE = "choose another node, or first let the service run on both"
_LASTING_FILTERS = tuple(check for check in NEW_DATA_FILTERS if check.reason != "availability")
"""A move outlasts a restart of its target's daemon, during which that node is not available."""


class _Occupied(FailedPrecondition):
    """The target has a volume of that name already."""


@dataclass
class _MovePlan:
    """The volumes that one move request transfers."""

    source: pb.Node
    target: pb.Node
    moves: dict[VolumeKey, pb.VolumeMove] = field(default_factory=dict)
    """That of the requested volume comes first."""
    staying: dict[VolumeKey, str] = field(default_factory=dict)
    """The companions that cannot move, each with the reason."""

    def keys(self, view: Tables, key: VolumeKey) -> list[VolumeKey]:
        """Returns the volumes to move: `key` and its companions."""
        return with_companions(view, key, self.source, self.target, self.staying)


async def move_volume(
    store: Store, agents: AgentCaller, request: pb.MoveVolumeRequest, *, own_id: str
) -> AsyncGenerator[pb.MoveVolumeResponse]:
    """Starts or cancels a volume's move. Yields one response: the move, or a proposal to confirm first.

    Raises NotFound, InvalidArgument, FailedPrecondition.
    """
    view = store.view
    key = key_of(request.name, request.replica)
    if not request.operation_id:
        raise InvalidArgument("a move needs an operation id")
    if request.cancel:
        await store.update(lambda transaction: _cancel(transaction, key), operation_id=request.operation_id)
    elif store.operation_index(request.operation_id) is None:
        target = find_host(view, request.node, own_id=own_id)
        if response := _earlier_move(view, key, target):
            yield response
            return
        plan = await _plan(view, agents, key, target)
        claim_ids = [moved.claim_id for moved in plan.moves]
        is_accepted = set(request.accepted_claim_ids) == set(claim_ids)
        if not is_accepted and (warnings := await _warnings(view, agents, plan)):
            yield pb.MoveVolumeResponse(is_proposal=True, claim_ids=claim_ids, warnings=warnings)
            return
        await store.update(lambda tx: _begin(tx, key, plan, request), operation_id=request.operation_id)
    yield _describe_last_move(view, key)


def _earlier_move(view: Tables, key: VolumeKey, target: pb.Node) -> pb.MoveVolumeResponse | None:
    """Returns the response for a volume that is already moving or has moved to `target`, otherwise None.

    A service's volumes move together, and a script that moves them one by one must not fail at the second.
    """
    claim = claim_of(view, key)
    if claim is None:
        # A folder without data is not copied: the target has made it from the project's files.
        is_used_there = any(is_desired(task) and task.node_id == target.id for task in users_of(view, key))
        is_there = is_used_there and is_unwritten(view, key.name)
        return pb.MoveVolumeResponse(was_moved=True) if is_there else None
    move = claim.move
    if move.target_node_id != target.id or move.filled_volume or move.is_cancelled:
        return None
    response = _describe_last_move(view, key)
    response.was_moved = move.state == pb.VOLUME_MOVE_STATE_DONE and claim.spec.node_id == target.id
    return response if response.was_moved or is_moving(claim) else None


def _describe_last_move(view: Tables, key: VolumeKey) -> pb.MoveVolumeResponse:
    """Describes the volume's last move, with all volumes that belong to it."""
    move = (claim_of(view, key) or pb.VolumeClaim()).move
    others = [
        VolumeKey(claim.spec.name, claim.spec.replica)
        for claim in view.volume_claims
        if claim.move.operation_id == move.operation_id != "" and claim.id != key.claim_id
    ]
    keys = [key, *sorted(others)]
    users = [task for moved in keys for task in users_of(view, moved) if is_desired(task)]
    service_ids, warnings = starting_services(view, users, move.target_node_id)
    return pb.MoveVolumeResponse(
        claim_id=key.claim_id,
        claim_ids=[moved.claim_id for moved in keys],
        operation_id=move.operation_id,
        service_ids=service_ids,
        warnings=warnings,
    )


async def _plan(view: Tables, agents: AgentCaller, key: VolumeKey, target: pb.Node) -> _MovePlan:
    """Checks and plans the move of the volume and its companions. Raises NotFound and FailedPrecondition."""
    check_not_moving(view, key.name)
    plan = _MovePlan(_source(view, key), target)
    while unplanned := [k for k in plan.keys(view, key) if k not in plan.moves]:
        next_key = unplanned[0]
        try:
            _check(view, next_key, plan.source, target)
            plan.moves[next_key] = await _survey(view, agents, next_key, plan)
        except (FailedPrecondition, NotFound) as error:
            if next_key == key and isinstance(error, _Occupied):
                # After a move away, the node has old copies of the companions too.
                others = [k.name for k in unplanned[1:] if k.name in target.description.volumes.names]
                raise _Occupied(_describe_copies(view, target, [key.name, *others])) from error
            if next_key == key or isinstance(error, TransientError):
                raise
            # The service would wait for a claimed volume. A user may accept that only if it is easy to end.
            if claim_of(view, next_key) is not None and not isinstance(error, _Occupied):
                raise FailedPrecondition(
                    f"volume {key.name} can only move together with {next_key.name}: {error.message}"
                ) from error
            plan.staying[next_key] = error.message
    return plan


def _describe_copies(view: Tables, node: pb.Node, names: Sequence[str]) -> str:
    """Says that the node has these volumes, and how to remove them."""
    hostname = view.hostname(node.id)
    copies = f"a volume {names[0]}" if len(names) == 1 else f"the volumes {', '.join(names)}"
    return (
        f"node {hostname} has {copies} already; if that data is not needed: "
        f'"swarmlet volume rm --node {hostname} {" ".join(names)}"'
    )


async def _warnings(view: Tables, agents: AgentCaller, plan: _MovePlan) -> list[str]:
    """Returns the warnings to show before a planned volume move begins."""
    warnings = describe_move(view, plan.moves, plan.staying, plan.target)
    tasks = [task for key in plan.moves for task in following_tasks(view, key)]
    # Only a stopped service gets here without fitting. Its settings may change before it starts.
    if reason := why_never_fit(plan.target, tasks):
        warnings.append(f"{reason}, so it will not start until that is changed")
    elif reason := why_no_room(view, tasks, plan.target):
        warnings.append(f"{reason}, so it will have nowhere to run until there is room")
    for image in sorted({task.spec.container_spec.image for task in tasks}):
        if may_be_local(image) and await _lacks_image(agents, plan.target, image):
            warnings.append(
                f"node {view.hostname(plan.target.id)} does not have the image {image}, and no registry is "
                "known to have it. If the node cannot pull it, its services are down after the move: first "
                'run "docker pull" or "docker load" there'
            )
    return warnings


def why_no_room(view: Tables, tasks: Iterable[pb.Task], node: pb.Node) -> str:
    """Says why these tasks cannot all run beside the node's other tasks; empty if they can."""
    by_slot = {slot_key(task): task for task in tasks}
    beside = [task for task in view.tasks.find("node", node.id) if slot_key(task) not in by_slot]
    return why_unfit(node, by_slot.values(), beside=beside)


async def _lacks_image(agents: AgentCaller, node: pb.Node, image: str) -> bool:
    """Whether the node reports that it does not have the image; False if it cannot tell."""
    call = pb.AgentCall(image=pb.ImageCall(name=image, inspect=pb.ImageLayers()))
    try:
        responses = agents.call(node.id, call, seconds=RESPONSE_TIMEOUT_SECONDS)
        return not any([response.image.facts.exists async for response in responses])
    except SwarmletError:
        return False


def _begin(transaction: Transaction, key: VolumeKey, plan: _MovePlan, request: pb.MoveVolumeRequest) -> None:
    """Checks the plan again, and stores its moves in the volumes' claims. Raises FailedPrecondition."""
    # The state may have changed while the nodes were asked.
    view = transaction.view
    target = find_host(view, plan.target.id, own_id="")
    source = _source(view, key)
    keys = plan.keys(view, key)
    if source.id != plan.source.id or set(keys) != plan.moves.keys():
        raise FailedPrecondition(f"the claim or the users of volume {key.name} have just changed: try again")
    for moved, move in plan.moves.items():
        _check(view, moved, source, target)
        move.operation_id = request.operation_id
        move.id = move.id or request.operation_id
        write_claim(transaction, moved, source, has_data=True)
        _store_move(transaction, moved, move)


def starting_services(view: Tables, users: Sequence[pb.Task], node_id: str) -> tuple[list[str], list[str]]:
    """Returns the ids of the services that can start once a volume is on that node, and why others cannot."""
    waiting = set()
    warnings = {}
    for task in users:
        for claim in awaited_claims(view, task, node_id):
            waiting.add(task.service_id)
            remedy = way_off_node(view, claim.spec, claim.spec.node_id, view.hostname(node_id))
            warnings[claim.id, task.service_id] = (
                f"service {task.service_name} starts again only when its {describe_claimed(claim.spec.name)} "
                f"is there too: {remedy}"
            )
    return sorted({task.service_id for task in users} - waiting), sorted(warnings.values())


def begin_replacement(
    transaction: Transaction, key: VolumeKey, node: pb.Node, *, filled: str, operation_id: str, now: datetime
) -> None:
    """Stores a move that gives the volume the data of the node's volume `filled`, and claims it there.

    The present data is kept as superseded, also if it is on that node. Raises FailedPrecondition.
    """
    view = transaction.view
    check_replacement(view, key, node)
    claim = claim_of(view, key)
    if claim is None:
        # If the replacement fails, the claim keeps the tasks with their present data.
        source = present_node(view, key) or node
        hostname = view.hostname(source.id)
        write_claim(transaction, key, source, has_data=source.id != node.id)
    else:
        hostname = claim.spec.hostname
    move = pb.VolumeMove(
        id=operation_id,
        operation_id=operation_id,
        state=pb.VOLUME_MOVE_STATE_STOPPING,
        source_hostname=hostname,
        target_node_id=node.id,
        filled_volume=filled,
        kept_as=kept_name(key.name, now),
    )
    _store_move(transaction, key, move)


def present_node(view: Tables, key: VolumeKey) -> pb.Node | None:
    """Returns the node with the volume's present data; None if that node is down, or is not known.

    That is the claimed node, else the node of the volume's first task, else the only one with the volume.
    """
    users = [task for task in users_of(view, key) if is_desired(task) and task.node_id]
    if (claim := claim_of(view, key)) is not None:
        node = view.nodes.get(claim.spec.node_id)
    elif users:
        node = view.nodes.get(min(users, key=slot_key).node_id)
    else:
        of_replicas = {other.spec.node_id for other in view.volume_claims.find("name", key.name)}
        holders = [holder for holder in written_copies(view, key.name) if holder.id not in of_replicas]
        node = holders[0] if len(holders) == 1 else None
    return node if node is not None and node.status.state != pb.NODE_STATE_DOWN else None


def driver_options(view: Tables, name: str, node_id: str) -> dict[str, str]:
    """Returns the driver options with which services mount the local volume on that node."""
    description = (view.nodes.get(node_id) or pb.Node()).description
    slots = {1, *(task.slot for task in view.tasks.find("local_volume", name))}
    for service in view.services:
        for mount in local_mounts(service.spec.task_template):
            options = mount.volume_options.driver_config.options
            for slot in sorted(slots | slots_of_volumes(service, [name])) if options else ():
                task = model_task(service, (slot, node_id))
                context = context_for(task, description.hostname, description.platform)
                # The node rejects a task whose template fails.
                with suppress(InvalidArgument):
                    if expand(mount.source, context, "mount source") == name:
                        return {key: expand(value, context, "mount option") for key, value in options.items()}
    return {}


def check_replacement(view: Tables, key: VolumeKey, node: pb.Node) -> None:
    """Raises FailedPrecondition if the volume cannot get new data on that node."""
    hostname = view.hostname(node.id)
    check_not_moving(view, key.name)
    if not can_mark(node):
        raise FailedPrecondition(
            f"node {hostname} is down, so volume {key.name} cannot get new data there: bring it back, or "
            "choose another node with --node"
        )
    _check_target(view, key, node)
    if reason := why_never_fit(node, following_tasks(view, key)):
        raise FailedPrecondition(f"{reason}: {_PLACEMENT_ADVICE}")


def following_tasks(view: Tables, key: VolumeKey) -> list[pb.Task]:
    """Returns a task for each slot that follows the volume to another node, now or once it runs again."""
    return [*active_tasks(view, key), *idle_tasks(view, key)]


def active_tasks(view: Tables, key: VolumeKey) -> list[pb.Task]:
    """Returns a task for each slot that is to run with the volume, as its service is now."""
    tasks = {}
    for task in filter(is_desired, users_of(view, key)):
        service = None if task.one_off else view.services.get(task.service_id)
        tasks[slot_key(task)] = (
            task if service is None else model_task(service, (task.slot, ""), view.networks.get)
        )
    return list(tasks.values())


def kept_name(name: str, now: datetime) -> str:
    """Returns the name for the data that a node had in a volume before it was replaced."""
    suffix = f".superseded-{now:%Y%m%d-%H%M%S}"
    return (name if is_path(name) else name[: NAME_LENGTH_MAX - len(suffix)]) + suffix


def is_kept_name(candidate: str, name: str) -> bool:
    """Whether `candidate` is a name that `kept_name` generates for the replaced data of volume `name`."""
    return re.sub(r"\d{8}-\d{6}$", "20000101-000000", candidate) == kept_name(
        name, datetime(2000, 1, 1, tzinfo=UTC)
    )


def _store_move(transaction: Transaction, key: VolumeKey, move: pb.VolumeMove) -> None:
    claim = transaction.get(pb.VolumeClaim, key.claim_id)
    assert claim is not None
    with transaction.edit(claim) as changed:
        changed.move.CopyFrom(move)


def _cancel(transaction: Transaction, key: VolumeKey) -> None:
    """Marks the volume's move as cancelled. Raises FailedPrecondition without one, or if too late."""
    claim = claim_of(transaction.view, key)
    if claim is None or not is_moving(claim):
        raise FailedPrecondition(f"volume {key.name} is not being moved: there is nothing to cancel")
    move = claim.move
    # A replacement with an error is retried until it succeeds, so a user must be able to end it.
    if move.filled_volume and move.state != pb.VOLUME_MOVE_STATE_STOPPING and not move.error:
        raise FailedPrecondition(
            f"too late: the data of volume {key.name} is being replaced; wait until that has ended"
        )
    with transaction.edit(claim) as changed:
        changed.move.is_cancelled = True


def _check(view: Tables, key: VolumeKey, source: pb.Node, target: pb.Node) -> None:
    """Checks the move of one volume against the swarm's state."""
    check_not_moving(view, key.name)
    hostname = view.hostname(target.id)
    if source.id == target.id:
        raise FailedPrecondition(f"volume {key.name} is on {hostname} already")
    for node in (source, target):
        if node.status.state != pb.NODE_STATE_READY:
            raise FailedPrecondition(f"node {view.hostname(node.id)} is down: a move needs both nodes")
    if is_superseded(view, key.name, source):
        raise FailedPrecondition(
            f"volume {key.name} on {view.hostname(source.id)} is superseded: first choose the copy to "
            f'move with "swarmlet volume claim {volume_argument(key)} NODE"'
        )
    _check_target(view, key, target)
    users = {task.id for task in users_of(view, key)}
    for task in view.tasks.find("local_volume", key.name):
        service = view.services.get(task.service_id)
        if service is None or not (is_occupying(task) or is_desired(task)):
            continue
        if reason := _refusal_reason(service, task, key.name, source, follows_claim=task.id in users):
            raise FailedPrecondition(f"cannot move volume {key.name}: service {service.spec.name} {reason}")
    if reason := why_never_fit(target, active_tasks(view, key)):
        raise FailedPrecondition(f"cannot move volume {key.name}: {reason}: {_PLACEMENT_ADVICE}")


def check_still_fits(view: Tables, key: VolumeKey, target: pb.Node) -> None:
    """Raises FailedPrecondition if the volume's tasks may no longer run on the target of its move."""
    _check_target(view, key, target)
    if reason := why_never_fit(target, active_tasks(view, key), filters=_LASTING_FILTERS):
        raise FailedPrecondition(f"{reason}: {_PLACEMENT_ADVICE}")


def _check_target(view: Tables, key: VolumeKey, target: pb.Node) -> None:
    """Raises FailedPrecondition if the target is not active, or has another replica's copy of the volume."""
    hostname = view.hostname(target.id)
    if target.spec.availability != pb.NODE_AVAILABILITY_ACTIVE:
        raise FailedPrecondition(
            f'node {hostname} takes no tasks: "swarmlet node update --availability active {hostname}"'
        )
    for volume in copies_of(view, key.name):
        has_other_claim = volume.HasField("claim") and volume.claim.id != key.claim_id
        if volume.node_id == target.id and has_other_claim:
            raise FailedPrecondition(
                f"another replica has its volume {key.name} on {hostname}: choose another node"
            )


def _refusal_reason(
    service: pb.Service, task: pb.Task, name: str, source: pb.Node, *, follows_claim: bool
) -> str:
    """Why this task prevents the move; empty if it does not.

    A move stops the volume's tasks, and lets them start again on the target. It is refused if a task would
    go on writing to the source, or would lose its work by the stop.
    """
    if not follows_claim:
        writes = mounts_writable(task, name) or any(volume.name == name for volume in task.unnamed_volumes)
        is_in_the_way = writes and task.node_id == source.id
        return "writes to it and would not move with it; stop that service first" if is_in_the_way else ""
    if task.one_off:
        return "has a one-off task that uses it now; wait until that is done" if is_desired(task) else ""
    is_outdated = not Revision(service, lambda _: None).is_same_release(task)
    # An update that has only just been stored has no status yet.
    is_about_to_update = is_outdated and is_desired(task) and not service.update_status.state
    if service.update_status.state in UPDATING or is_about_to_update:
        return "is being updated; wait until that is done"
    if task.HasField("job_iteration") and is_occupying(task):
        return "is a job that uses it now; wait until that is done"
    if task.node_id not in ("", source.id) and is_desired(task):
        return "uses another node's copy; restart that service first"
    return ""


def _source(view: Tables, key: VolumeKey) -> pb.Node:
    """Returns the node with the current data: the claimed one, else the only one with an unclaimed copy."""
    claim = claim_of(view, key)
    holders = holders_of(view, key.name)
    current = [node for node in holders if not is_superseded(view, key.name, node)] or holders
    taken = other_claims(view, key)
    ids = [claim.spec.node_id] if claim is not None else [node.id for node in current if node.id not in taken]
    if taken and not ids:
        other = min(taken.values(), key=lambda spec: spec.replica)
        raise NotFound(
            f"volume {key.name} has no claim for replica {key.replica}; to move the copy on "
            f'{other.hostname}: "swarmlet volume move {volume_argument(other)} NODE"'
        )
    if len(ids) > 1:
        raise FailedPrecondition(
            f"volume {key.name} is on several nodes ({', '.join(sorted(map(view.hostname, ids)))}): choose "
            f'the one to move with "swarmlet volume claim {volume_argument(key)} NODE"'
        )
    node = view.nodes.get(ids[0]) if ids else None
    if node is None:
        raise NotFound(f"no node has a local volume {key.name}; other drivers and shares are not moved")
    return node


async def _survey(view: Tables, agents: AgentCaller, key: VolumeKey, plan: _MovePlan) -> pb.VolumeMove:
    """Checks the move of one more volume against what the two nodes report, and returns its record."""
    source = plan.source
    target = plan.target
    old = await inspect_volume(view, agents, source.id, key.name)
    new = await inspect_volume(view, agents, target.id, key.name)
    hostname = view.hostname(target.id)
    claim = claim_of(view, key)
    if not old.exists:
        raise NotFound(
            f"node {view.hostname(source.id)} has no volume {key.name} yet: there is no data to move"
        )
    if old.writers:
        raise FailedPrecondition(
            f"container {', '.join(old.writers)} writes to volume {key.name}: stop it first"
        )
    # A move never overwrites a volume on the target. The one exception is what a failed move of this claim
    # has left there: no task has ever used that. The new move takes over its id, and so may replace it.
    earlier = (claim or pb.VolumeClaim()).move
    is_leftover = earlier.state == pb.VOLUME_MOVE_STATE_FAILED and earlier.id == new.move_id
    earlier_id = earlier.id if is_leftover else ""
    if new.exists and not earlier_id:
        raise _Occupied(_describe_copies(view, target, [key.name]))
    needed_bytes = old.size_bytes + sum(move.size_bytes for move in plan.moves.values())
    if new.free_bytes < needed_bytes + SPARE_BYTES:
        subject = "with the others it takes" if plan.moves else "it takes"
        raise FailedPrecondition(
            f"node {hostname} has no room for volume {key.name}: {subject} {format_size(needed_bytes, 3)}, "
            f"and {format_size(new.free_bytes, 3)} are free; free space there, or choose another node"
        )
    return pb.VolumeMove(
        id=earlier_id,
        state=pb.VOLUME_MOVE_STATE_STOPPING,
        source_hostname=view.hostname(source.id),
        target_node_id=target.id,
        size_bytes=old.size_bytes,
        labels=old.labels,
    )
