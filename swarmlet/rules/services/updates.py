"""The state machine of a service's updates: a pure function from a service and an event to its next state.

Nothing else writes a service's `update_status`, or chooses its previous spec and its last good revision.
`control` sends the events of users, and the orchestrator those of tasks, both through `store.updates`.
docs/reference/updates.md prints the transitions as a table, which the simulation checks.

The last good revision is the one that an automatic rollback returns to. While an update is unfinished, it
is also the previous spec, so that a user's rollback and Docker's `PreviousSpec` agree with it.
"""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import assert_never

from swarmlet.api import pb
from swarmlet.api.modes import is_job
from swarmlet.api.updatestate import (
    CANNOT_ROLL_BACK,
    PAUSED,
    ROLLED_BACK,
    UNFINISHED,
    UPDATING,
    is_rolling_back,
)
from swarmlet.rules.services.budget import raises_budget
from swarmlet.rules.services.revision import is_held_back, leaves_ingress, note_new_data, revision_digest
from swarmlet.rules.services.spec_changes import Change, carry_over, classify

IN_PROGRESS = "update in progress"
_PLACEMENT_UNDONE = "The placement rules that were changed during the update are rolled back with it"


@dataclass(frozen=True)
class SpecSubmitted:
    """A user has sent a spec. `spec_changes.classify` says which class of change that is."""

    spec: pb.ServiceSpec


@dataclass(frozen=True)
class RollbackRequested:
    """A user has asked for an earlier spec."""

    spec: pb.ServiceSpec


@dataclass(frozen=True)
class Promoted:
    """Event: the rollout is promoted past its gate, at a user's request or because it has passed."""

    resumes: bool = True
    """False if the gate was only removed, which says nothing about a failure at it."""


@dataclass(frozen=True)
class Started:
    """The orchestrator has found outdated tasks, or a revision that has to pass a gate."""


@dataclass(frozen=True)
class Progressed:
    """The update has reached the step that the message names."""

    message: str = IN_PROGRESS


@dataclass(frozen=True)
class FirstBatchPassed:
    """The first batch has stayed up for long enough."""


@dataclass(frozen=True)
class Held:
    """The canaries run, and the update waits for its promotion."""

    message: str


@dataclass(frozen=True)
class SecretsRotated:
    """The canaries run with new secret data, which the stable revision now gets too."""

    new_ids: Mapping[str, str]


@dataclass(frozen=True)
class RotationEnded:
    """The tasks behind the canaries have the new secret data too."""


@dataclass(frozen=True)
class Waiting:
    """The update has begun to wait for something else. Without arguments, it has made progress."""

    wait: pb.UpdateWait | None = None
    stalled_for: timedelta = timedelta(0)


@dataclass(frozen=True)
class Rollback:
    """An automatic rollback, as the orchestrator has checked it against the cluster's state."""

    spec: pb.ServiceSpec
    obstacle: str = ""
    """Why the rollback is impossible; empty if it is possible."""
    opened_paths: Sequence[str] = ()


@dataclass(frozen=True)
class TaskFailed:
    """More tasks have failed than the update tolerates, or a pre_start step has failed."""

    message: str
    output: str = ""
    has_no_node: bool = False
    is_rejected: bool = False
    rollback: Rollback | None = None
    """The automatic rollback to start. If it is None, the update pauses."""
    is_overdue: bool = False
    """Whether the task keeps running, and was not ready in time."""
    is_done: bool = False
    """Whether the task has exited with 0, and may be meant to."""
    awaits_budget: bool = False
    """Whether the update has stalled while the disruption budget kept a task running."""


@dataclass(frozen=True)
class Completed:
    """No outdated task is left, and the monitor time is over."""

    is_verified: bool
    """False if no task has shown that the revision works, as with 0 replicas."""


@dataclass(frozen=True)
class Verified:
    """A revision that no update has verified has now run for the monitor time."""


@dataclass(frozen=True)
class FirstDeploymentPassed:
    """The pre_start steps of a new service have succeeded. Starting its first tasks is no update."""


type Event = (
    SpecSubmitted
    | RollbackRequested
    | Promoted
    | Started
    | Progressed
    | FirstBatchPassed
    | Held
    | SecretsRotated
    | RotationEnded
    | Waiting
    | TaskFailed
    | Completed
    | Verified
    | FirstDeploymentPassed
)


def transition(current: pb.Service, event: Event, now: datetime) -> pb.Service:
    """Returns the service as it is after the event. `current` is not changed."""
    service = deepcopy(current)
    match event:
        case SpecSubmitted(spec):
            _submit(service, spec, now)
        case RollbackRequested(spec):
            _request_rollback(service, spec, now)
        case Promoted(resumes):
            if resumes and is_held_back(service) and service.update_status.state == pb.UPDATE_STATE_PAUSED:
                _resume(service, now)
            _promote(service)
        case Started():
            _start(service, now)
        case Progressed(message):
            _set_state(service, pb.UPDATE_STATE_UPDATING, message)
        case FirstBatchPassed():
            service.update_status.first_batch = pb.FIRST_BATCH_PASSED
        case Held(message):
            _set_state(service, pb.UPDATE_STATE_HELD, message)
        case SecretsRotated(new_ids):
            _rotate_secrets(service, new_ids)
        case RotationEnded():
            service.gate.ClearField("rotated_secrets")
            _set_wait(service, Waiting())
        case Waiting():
            _set_wait(service, event)
        case TaskFailed():
            _fail(service, event, now)
        case Completed():
            _complete(service, event, now)
        case Verified():
            _mark_good(service)
        case FirstDeploymentPassed():
            service.ClearField("update_status")
            _mark_good(service)
        case _:
            assert_never(event)
    service.has_left_ingress |= leaves_ingress(current.spec, service.spec)
    return service


def is_verified(service: pb.Service) -> bool:
    """Whether the service's current spec is its last good revision. A service's first revision is."""
    return not _last_good(service).HasField("spec")


def has_succeeded(service: pb.Service) -> bool:
    """Whether the service's current spec is good, or its update or rollback has completed."""
    return is_verified(service) or service.update_status.HasField("completed_at")


def last_good_spec(service: pb.Service) -> pb.ServiceSpec:
    """Returns the spec of the service's last good revision, which may be its current spec."""
    last_good = _last_good(service)
    return last_good.spec if last_good.HasField("spec") else service.spec


def stays_paused(service: pb.Service, spec: pb.ServiceSpec) -> bool:
    """Whether the service's update or rollback is paused, and would still be so after a change to `spec`."""
    if service.update_status.state not in PAUSED:
        return False
    any_time = service.updated_at.ToDatetime()
    return transition(service, SpecSubmitted(spec), any_time).update_status.state in PAUSED


def rollback_spec(service: pb.Service, failure: TaskFailed) -> pb.ServiceSpec:
    """Returns a copy of the last good spec, to which the service rolls back after its update has failed.

    If a task found no node, the placement rules that were changed during the update may be the cause, so the
    copy gets the last placement that is known to work.
    """
    last_good = _last_good(service)
    spec = deepcopy(last_good.spec)
    if failure.has_no_node and spec.task_template.placement != last_good.verified_placement:
        spec.task_template.placement.CopyFrom(last_good.verified_placement)
    return spec


def stored_templates(service: pb.Service) -> list[pb.TaskSpec]:
    """Returns the task templates of the service's revisions, the current one first. Some may be empty."""
    specs = (service.spec, service.previous_spec, service.last_good.spec)
    return [*(spec.task_template for spec in specs), service.gate.stable.spec]


def _submit(service: pb.Service, spec: pb.ServiceSpec, now: datetime) -> None:
    """Gives the service a user's new spec, and adjusts the status of its update.

    A change of what tasks run, or of placement during a placement-only update, ends the current update. An
    unchanged spec, or a change that may fix the failure or accepts it, resumes a paused update.
    """
    change = classify(service.spec, spec)
    state = service.update_status.state
    is_in_flight = state in (*UPDATING, *PAUSED)
    accepts_failure = _continues(spec, state) and not _continues(service.spec, state)
    # A release that crashes stays paused: resumed like this, it would replace every good task.
    accepts_failure &= service.update_status.failed_by_completing
    has_more_budget = raises_budget(service.spec, spec)
    if spec == service.spec:
        if state == pb.UPDATE_STATE_ROLLBACK_COMPLETED:
            # Scripts would mistake this state for the result of the deployment that has just succeeded.
            service.ClearField("update_status")
    elif change is Change.RELEASE or (change is Change.PLACEMENT and _only_moves_tasks(service)):
        _supersede(service, spec)
        return
    elif is_in_flight:
        _amend_update(service, spec)
    else:
        _amend(service, spec)
        service.ClearField("update_status")
    may_fix_failure = change is Change.PLACEMENT and service.update_status.failed_before_start
    may_fix_failure |= spec.no_port_check and service.update_status.failed_port_check
    may_fix_failure |= has_more_budget and service.update_status.failed_by_budget
    if state in PAUSED and (change is Change.NONE or may_fix_failure or accepts_failure):
        _resume(service, now)


def _continues(spec: pb.ServiceSpec, state: pb.UpdateState.ValueType) -> bool:
    """Whether the spec lets an update or a rollback in this state continue after a failure."""
    config = spec.rollback_config if state in ROLLED_BACK else spec.update_config
    return config.failure_action == pb.FAILURE_ACTION_CONTINUE


def _only_moves_tasks(service: pb.Service) -> bool:
    """Whether an update is unfinished that differs from the last good revision in its placement alone."""
    is_unfinished = service.update_status.state in UNFINISHED
    return is_unfinished and classify(last_good_spec(service), service.spec) is Change.PLACEMENT


def _supersede(service: pb.Service, spec: pb.ServiceSpec) -> None:
    """Makes `spec` the service's new revision, records the one to roll back to, and clears the update status.

    The orchestrator starts the next update if tasks are outdated.
    """
    last_good = (
        _as_last_good(service.spec, service.spec_version.index)
        if is_verified(service)
        else deepcopy(_last_good(service))
    )
    returns_to_good = classify(last_good.spec, spec) not in (Change.RELEASE, Change.PLACEMENT)
    service.last_good.CopyFrom(last_good)
    if service.HasField("gate"):
        note_new_data(service, spec)
    _replace_spec(service, spec)
    service.ClearField("update_status")
    if returns_to_good or is_job(spec.mode):
        _mark_good(service)


def _amend_update(service: pb.Service, spec: pb.ServiceSpec) -> None:
    """Gives the service a spec that does not change what tasks run, during an unfinished update or rollback.

    The update keeps its state, except that a held update continues if the canary setting has changed.
    """
    status = service.update_status
    status.first_spec_version = status.first_spec_version or service.spec_version.index
    if status.state == pb.UPDATE_STATE_HELD and spec.canary != service.spec.canary:
        _set_state(service, pb.UPDATE_STATE_UPDATING, IN_PROGRESS)
    _amend(service, spec)


def _amend(service: pb.Service, spec: pb.ServiceSpec) -> None:
    """Gives the service a spec that does not change what tasks run, such as one with more replicas.

    The last good revision gets the change too, so a rollback keeps it.
    """
    service.last_good.CopyFrom(_last_good(service))
    if not is_verified(service):
        service.last_good.spec.CopyFrom(carry_over(service.spec, spec, service.last_good.spec))
    _replace_spec(service, spec)


def _replace_spec(service: pb.Service, spec: pb.ServiceSpec) -> None:
    """Gives the service its next spec. The spec of an unfinished update does not become the previous one."""
    is_unfinished = service.update_status.state in UNFINISHED or is_held_back(service)
    service.previous_spec.CopyFrom(last_good_spec(service) if is_unfinished else service.spec)
    service.spec.CopyFrom(spec)
    service.spec_version.index += 1


def _resume(service: pb.Service, now: datetime) -> None:
    """Continues a paused update or rollback with a new start time. Earlier failures no longer count."""
    paused = deepcopy(service.update_status)
    _start(service, now)
    service.update_status.first_spec_version = paused.first_spec_version
    if paused.state == pb.UPDATE_STATE_ROLLBACK_PAUSED:
        _set_state(service, pb.UPDATE_STATE_ROLLBACK_STARTED, "rollback resumed")


def _request_rollback(service: pb.Service, spec: pb.ServiceSpec, now: datetime) -> None:
    """Starts a rollback to the spec. A job only gets the spec, because jobs have no rolling updates."""
    # After a failure or a rollback, any revision but the good one may be the very release that has failed.
    may_have_failed = service.update_status.state in (*UNFINISHED, *ROLLED_BACK)
    if spec != service.spec:
        undone = deepcopy(service.spec)
        _supersede(service, spec)
        if is_verified(service):
            # As in Docker, the next rollback undoes this one.
            service.previous_spec.CopyFrom(undone)
    if is_job(spec.mode):
        return
    _reset_status(service, pb.UPDATE_STATE_ROLLBACK_STARTED, "manually requested rollback", now)
    if may_have_failed:
        _await_first_batch(service)


def _promote(service: pb.Service) -> None:
    """Lets the rollout pass its canaries and pre_start steps, and continues an update that is held there."""
    if service.update_status.state == pb.UPDATE_STATE_HELD:
        _set_state(service, pb.UPDATE_STATE_UPDATING, IN_PROGRESS)
    service.gate.CopyFrom(pb.RolloutGate(spec_version=service.gate.spec_version, digest=service.gate.digest))


def _start(service: pb.Service, now: datetime) -> None:
    """Sets the service's update status to UPDATING, and records the revision to roll back to.

    If the update changes what tasks run, its first batch of tasks must succeed before the others follow.
    """
    is_new_change = service.update_status.state == pb.UPDATE_STATE_NONE and service.HasField("previous_spec")
    if is_verified(service):
        # The previous spec becomes the last good revision in two cases: a change of placement, which only now
        # is known to move tasks, and a change by an older leader, which has stored no `last_good`.
        is_placement = classify(service.previous_spec, service.spec) is Change.PLACEMENT
        if is_new_change and (is_placement or not service.HasField("last_good")):
            service.last_good.CopyFrom(_as_last_good(service.previous_spec, service.spec_version.index - 1))
        else:
            _mark_good(service)
    else:
        service.previous_spec.CopyFrom(last_good_spec(service))
    _reset_status(service, pb.UPDATE_STATE_UPDATING, IN_PROGRESS, now)
    _await_first_batch(service)


def _await_first_batch(service: pb.Service) -> None:
    """Records in the update status that the first batch of new tasks must succeed before the others follow.

    Does nothing if the tasks are to run the same as in the last good revision.
    """
    if classify(last_good_spec(service), service.spec) is Change.RELEASE:
        service.update_status.first_batch = pb.FIRST_BATCH_AWAITED


def _fail(service: pb.Service, failure: TaskFailed, now: datetime) -> None:
    """Records a task's failure in the service's update status, and pauses the update or the rollback.

    An update is rolled back instead if `failure.rollback` is set and names no obstacle.
    """
    status, rollback, message = service.update_status, failure.rollback, failure.message
    if service.gate.step_task_id:
        # When the update is resumed, the failed step runs again.
        service.gate.ClearField("step_task_id")
    if status.state not in PAUSED:
        status.failed_at.FromDatetime(now)
    status.output = failure.output or status.output
    status.failed_before_start = failure.has_no_node or failure.is_rejected
    status.failed_port_check = failure.is_overdue
    status.failed_by_completing = failure.is_done
    status.failed_by_budget = failure.awaits_budget
    if is_rolling_back(service):
        _set_state(service, pb.UPDATE_STATE_ROLLBACK_PAUSED, message)
        return
    if not is_verified(service) and (spec := rollback_spec(service, failure)) != last_good_spec(service):
        service.last_good.spec.CopyFrom(spec)
        service.previous_spec.CopyFrom(spec)
        message = f"{message}. {_PLACEMENT_UNDONE}"
    if rollback is None:
        _set_state(service, pb.UPDATE_STATE_PAUSED, message)
    elif rollback.obstacle:
        _set_state(service, pb.UPDATE_STATE_PAUSED, f"{message}. {CANNOT_ROLL_BACK}: {rollback.obstacle}")
        status.cannot_roll_back = True
    else:
        _roll_back(service, rollback, message)


def _roll_back(service: pb.Service, rollback: Rollback, message: str) -> None:
    """Starts an automatic rollback. As in Docker, it leaves no previous spec."""
    status = service.update_status
    _set_state(service, pb.UPDATE_STATE_ROLLBACK_STARTED, message)
    status.failure = message
    status.failed_image = service.spec.task_template.container_spec.image
    status.opened_paths[:] = rollback.opened_paths
    status.first_batch = pb.FIRST_BATCH_NOT_REQUIRED
    # The rollback gets its own spec version, so that failures of earlier tasks do not count against it.
    status.first_spec_version = 0
    service.spec_version.index = max(service.version.index, service.spec_version.index + 1)
    service.spec.CopyFrom(rollback.spec)
    service.ClearField("previous_spec")
    _mark_good(service)


def _complete(service: pb.Service, event: Completed, now: datetime) -> None:
    """Ends the update or the rollback.

    A rollback of placement rules alone is good even without replicas, or the undone rules would return.
    """
    only_moves = (
        is_rolling_back(service) and classify(last_good_spec(service), service.spec) is Change.PLACEMENT
    )
    service.last_good.CopyFrom(
        pb.LastGoodRevision() if event.is_verified or only_moves else _last_good(service)
    )
    if is_rolling_back(service):
        _set_state(service, pb.UPDATE_STATE_ROLLBACK_COMPLETED, "rollback completed")
    else:
        _set_state(service, pb.UPDATE_STATE_COMPLETED, "update completed")
    service.update_status.completed_at.FromDatetime(now)


def _rotate_secrets(service: pb.Service, new_ids: Mapping[str, str]) -> None:
    """Gives all earlier revisions the new secret data: a rollback must not restore the old password."""
    is_previous_stable = service.gate.stable_digest == revision_digest(service.previous_spec)
    for template in stored_templates(service)[1:]:
        for secret in template.container_spec.secrets:
            secret.secret_id = new_ids.get(secret.secret_id, secret.secret_id)
    service.gate.stable_digest = revision_digest(service.previous_spec) if is_previous_stable else b""


def _last_good(service: pb.Service) -> pb.LastGoodRevision:
    """Returns the stored last good revision. In a service stored without one, the previous spec is that."""
    is_unfinished = service.update_status.state in UNFINISHED or is_held_back(service)
    if not service.HasField("last_good") and is_unfinished and service.HasField("previous_spec"):
        return _as_last_good(service.previous_spec, 0)
    return service.last_good


def _as_last_good(spec: pb.ServiceSpec, spec_version: int) -> pb.LastGoodRevision:
    """Returns a record of the spec as the revision to roll back to, with its placement marked as verified."""
    return pb.LastGoodRevision(
        spec=spec, verified_placement=spec.task_template.placement, spec_version=spec_version
    )


def _mark_good(service: pb.Service) -> None:
    """Makes the current spec the last good revision."""
    service.ClearField("last_good")
    service.last_good.SetInParent()


def _reset_status(service: pb.Service, state: pb.UpdateState.ValueType, message: str, now: datetime) -> None:
    """Replaces the service's whole update status with this state and message, started at `now`."""
    service.update_status.CopyFrom(pb.UpdateStatus(state=state, message=message))
    service.update_status.started_at.FromDatetime(now)


def _set_state(service: pb.Service, state: pb.UpdateState.ValueType, message: str) -> None:
    """Sets the state and the message of the service's update status, and ends its wait."""
    service.update_status.state = state
    service.update_status.message = message
    _set_wait(service, Waiting())


def _set_wait(service: pb.Service, event: Waiting) -> None:
    status = service.update_status
    status.stalled_ns = event.stalled_for // timedelta(microseconds=1) * 1000
    if event.wait is None:
        status.ClearField("wait")
    else:
        status.wait.CopyFrom(event.wait)
