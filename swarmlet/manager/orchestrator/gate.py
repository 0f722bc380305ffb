"""The gate of a rollout: a new revision passes `pre_start`, then its canaries, and is then released.

The gate is stored in the service, so a new leader continues at the same point. The gate reviews every change
of the spec, whoever made it, and no task is created from an unreviewed spec. Until the release, tasks other
than canaries keep their revision, and added tasks get the *stable* revision, which is the last good one.
`pre_start` and `rollout` plan the two stages.
"""

from copy import deepcopy
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up
from swarmlet.api.updatestate import UNFINISHED
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.tasks import task_of_spec, time_of, unchanged_service
from swarmlet.manager.reconcile import edit
from swarmlet.rules.services import updates
from swarmlet.rules.services.revision import Revision, has_gates, is_held_back, is_unseen, revision_digest
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import Transaction
from swarmlet.store.updates import after_event


def is_due(service: pb.Service) -> bool:
    """Whether `review` must precede any other plan: the spec is new, or a user has resumed the update."""
    return is_unseen(service) or (is_held_back(service) and service.update_status.state not in UNFINISHED)


def replicas_due(context: PlanContext) -> int:
    """Returns how many slots the service may fill now. Slots added by an update wait for `pre_start`."""
    service = context.service
    # Scaling during the update changes the previous spec too, so slots added by scaling do not wait.
    replicas, previous_replicas = (
        spec.mode.replicated.replicas for spec in (service.spec, service.previous_spec)
    )
    if not context.is_held_back or context.is_paused:
        return replicas
    # Without tasks there is nothing for canaries to hold back: the revision is about to be released.
    is_empty = not previous_replicas and not service.gate.HasField("held_at")
    return (
        min(replicas, previous_replicas)
        if is_empty or service.gate.stage == pb.ROLLOUT_STAGE_PRE_START
        else replicas
    )


@edit
def review(tx: Transaction, service_id: str, now: datetime) -> None:
    """Updates the service's stored rollout stage after its spec has changed or its update was resumed.

    A new revision is held back for its `pre_start` steps or canaries, and its update is started. A spec that
    has neither is released to all replicas.
    """
    service = tx.get(pb.Service, service_id)
    if service is None or not is_due(service):
        return
    changed = deepcopy(service)
    changed.gate.spec_version.CopyFrom(service.spec_version)
    if not has_gates(service.spec):
        changed = after_event(tx.view, changed, updates.Promoted(resumes=False), now)
        changed.ClearField("gate")
    elif (digest := revision_digest(service.spec)) != service.gate.digest:
        changed = _begin(tx.view, changed, digest, now)
    elif service.gate.stage == pb.ROLLOUT_STAGE_CANARY and not service.spec.canary.tasks:
        changed = after_event(tx.view, changed, updates.Promoted(resumes=False), now)
    if is_held_back(changed) and changed.update_status.state not in UNFINISHED:
        changed = after_event(tx.view, changed, updates.Started(), now)
    tx.update(changed)


def _begin(view: Tables, current: pb.Service, digest: bytes, now: datetime) -> pb.Service:
    """Returns a copy of the service at the first rollout stage of the new revision, whose hash is `digest`.

    The stages are `pre_start`, canaries, and release to all replicas. A return to the revision from before
    the rollout is released at once.
    """
    service = deepcopy(current)
    gate = service.gate
    # In a first deployment, no earlier revision has passed the gate, so a rollback must not skip the gate.
    is_first = is_held_back(service) and not gate.HasField("stable")
    if not is_held_back(service):
        if (stable := _stable_of(view, service)) is not None:
            gate.stable.CopyFrom(stable)
        gate.stable_digest = gate.digest
    gate.digest = digest
    gate.ClearField("step")
    gate.ClearField("step_task_id")
    if not gate.keeps_canaries:
        gate.ClearField("held_at")
    is_rollback = service.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED
    if (is_rollback and not is_first) or digest == gate.stable_digest:
        return after_event(view, service, updates.Promoted(), now)
    if service.spec.pre_start.steps and digest != gate.rotation_digest:
        gate.stage = pb.ROLLOUT_STAGE_PRE_START
        return service
    return after_pre_start(view, service, now)


def _stable_of(view: Tables, service: pb.Service) -> pb.Task | None:
    """Returns the last good revision in the form of a task; None if no revision has passed the gate yet."""
    spec = updates.last_good_spec(service)
    if service.HasField("previous_spec") and not service.HasField("last_good"):
        spec = service.previous_spec
    has_passed = service.HasField("previous_spec") and (service.gate.digest or not spec.pre_start.steps)
    if not (has_passed or any(map(is_desired_up, view.tasks.find("service", service.id)))):
        return None
    stable = task_of_spec(view, spec, service.last_good.spec_version or 1)
    # For `has_stale_gateway`.
    for network in filter(None, (view.networks.get(config.target) for config in stable.spec.networks)):
        stable.networks_attachments.add().network.spec.internal_only = network.spec.internal_only
    return stable


def after_pre_start(view: Tables, service: pb.Service, now: datetime) -> pb.Service:
    """Returns a copy of the service at the rollout stage after `pre_start`: canaries, or else released."""
    if not service.gate.HasField("stable"):
        service = after_event(view, service, updates.FirstDeploymentPassed(), now)
    elif service.spec.canary.tasks and Revision(service, view.nodes.get).is_outdated(service.gate.stable):
        at_canaries = deepcopy(service)
        at_canaries.gate.stage = pb.ROLLOUT_STAGE_CANARY
        return at_canaries
    return after_event(view, service, updates.Promoted(), now)


@edit
def hold_at_canaries(
    tx: Transaction, context: PlanContext, canaries: int, slots: int, since: datetime
) -> None:
    """Marks the update as held at its canaries, with a status message that says how to continue.

    `canaries` of `slots` tasks have the new revision. `since` is stored as the start of the hold.
    """
    if (service := unchanged_service(tx, context.service)) is None:
        return
    held = after_event(
        tx.view, service, updates.Held(canary_hold_message(context, canaries, slots, since)), context.now
    )
    if since != time_of(context.service.gate.held_at):
        held.gate.held_at.FromDatetime(since)
    held.gate.keeps_canaries = False
    tx.update(held)


def canary_hold_message(context: PlanContext, canaries: int, slots: int, since: datetime) -> str:
    """Returns the status message of an update that is held with `canaries` of `slots` tasks updated.

    It says how to promote or roll back, and when a timed hold that began at `since` ends.
    """
    name, wait = context.service.spec.name, context.canary_wait
    ending = f". It goes on by itself at {since + wait:%Y-%m-%d %H:%M:%S} UTC" if wait else ""
    return (
        f"the update is held with {canaries} of {slots} tasks on the new revision: go on with "
        f"`swarmlet service promote {name}`, or go back with `swarmlet service rollback {name}`{ending}"
    )
