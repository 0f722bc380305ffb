"""Opens, continues and ends a service's rollouts as its update state machine moves. Pure.

Every change opens a rollout, unless it can join one that is unfinished. Only the newest rollout can be open.
The events of an update pause, hold or fail it. Any other end is decided by `outcome`.
"""

from datetime import datetime
from typing import Final

from swarmlet.api import pb
from swarmlet.api.updatestate import PAUSED, ROLLED_BACK, UPDATING, is_rolling_back
from swarmlet.rules.services import updates
from swarmlet.rules.services.revision import has_only_new_data, is_held_back
from swarmlet.rules.services.spec_changes import Change, classify

OPEN: Final = (pb.ROLLOUT_STATE_RUNNING, pb.ROLLOUT_STATE_HELD)
ROLLBACKS: Final = (pb.ROLLOUT_CAUSE_ROLLBACK, pb.ROLLOUT_CAUSE_AUTOMATIC_ROLLBACK)
WITHOUT_REVISION: Final = (pb.ROLLOUT_CAUSE_SCALE, pb.ROLLOUT_CAUSE_CHECK)
REASON_LENGTH_MAX: Final = 2_000
_NEWEST_KEPT: Final = 4
_REVISIONS_KEPT: Final = 11
"""As many as the history keeps, which shows how the rollout of each has ended."""


def newest_rollout(service: pb.Service) -> pb.Rollout:
    """Returns the service's newest rollout; one with the number 0 if it has none."""
    return service.rollouts[-1] if service.rollouts else pb.Rollout()


def is_running(service: pb.Service) -> bool:
    """Whether the leader has yet to decide how the service's newest rollout ends."""
    return newest_rollout(service).state == pb.ROLLOUT_STATE_RUNNING


def rollout_of_revision(service: pb.Service, number: int) -> pb.Rollout | None:
    """Returns the rollout that says how the revision's deployment has ended; None if no record is left."""
    rollouts = filter(_decides_deployment, reversed(service.rollouts))
    return next(
        (rollout for rollout in rollouts if rollout.first_revision <= number <= rollout.revision), None
    )


def first_continued(service: pb.Service) -> int:
    """Returns the number of the oldest rollout in whose place the newest one decides, or else its own."""
    continued = {rollout.number for rollout in service.rollouts if rollout.is_continued}
    number = service.rollouts[-1].number
    while number - 1 in continued:
        number -= 1
    return number


def last_update(service: pb.Service) -> pb.Rollout:
    """Returns the newest rollout that has replaced tasks; one with the number 0 if there is none."""
    rollouts = (rollout for rollout in reversed(service.rollouts) if not rollout.is_final_check)
    return next((rollout for rollout in rollouts if rollout.has_updated), pb.Rollout())


def mark_of(service: pb.Service) -> pb.RolloutMark:
    """Returns the parts of the service whose every change has to be recorded in its rollouts."""
    status = service.update_status
    return pb.RolloutMark(
        spec_version=service.spec_version.index,
        update_state=status.state,
        update_started_ns=status.started_at.ToNanoseconds(),
    )


def record_creation(service: pb.Service, now: datetime) -> None:
    """Opens the first rollout of a new service."""
    open_rollout(service, pb.ROLLOUT_CAUSE_CREATE, 1, now)
    service.rollout_mark.CopyFrom(mark_of(service))


def record_event(
    before: pb.Service, service: pb.Service, event: updates.Event, revision: int, now: datetime
) -> None:
    """Updates the rollouts of `service`, which the event has made of `before`.

    `revision` is the number of the service's revision after the event.
    """
    old_state, state = before.update_status.state, service.update_status.state
    rollout = service.rollouts[-1]
    if old_state == pb.UPDATE_STATE_HELD and not (rollout.state in OPEN and rollout.has_updated):
        # The held update's own rollout has failed for a replica behind the canaries.
        first_spec_version = last_update(service).first_spec_version
        _record_start(service, now)
        rollout = service.rollouts[-1]
        rollout.first_spec_version = first_spec_version
    if isinstance(event, updates.TaskFailed):
        _record_failure(before, service, revision, now)
    elif isinstance(event, updates.RollbackRequested):
        _open_for_change(before, service, pb.ROLLOUT_CAUSE_ROLLBACK, revision, now)
    elif old_state in PAUSED and state in UPDATING:
        _resume(service, revision, now)
    elif service.spec != before.spec:
        _record_change(before, service, revision, now)
    elif isinstance(event, updates.Started):
        _record_start(service, now)
    elif isinstance(event, updates.FirstDeploymentPassed):
        rollout.has_updated = False
    elif state != old_state and pb.UPDATE_STATE_HELD in (state, old_state):
        rollout.state = pb.ROLLOUT_STATE_HELD if state == pb.UPDATE_STATE_HELD else pb.ROLLOUT_STATE_RUNNING
    service.rollout_mark.CopyFrom(mark_of(service))


def open_rollout(
    service: pb.Service, cause: pb.RolloutCause.ValueType, revision: int, now: datetime
) -> pb.Rollout:
    """Adds a running rollout of the revision, which supersedes an open one, and returns it.

    Without a new revision, it covers the same revisions as the rollout before.
    """
    previous = newest_rollout(service)
    if previous.state in OPEN:
        end(previous, pb.ROLLOUT_STATE_SUPERSEDED, now, previous.reason)
    is_same = revision == previous.revision
    rollout = pb.Rollout(
        number=previous.number + 1,
        cause=cause,
        state=pb.ROLLOUT_STATE_RUNNING,
        revision=revision,
        first_revision=previous.first_revision if is_same else revision,
        from_revision=previous.from_revision if is_same else revision - 1,
        first_spec_version=service.spec_version.index,
        has_updated=is_rolling_back(service),
    )
    rollout.started_at.FromDatetime(now)
    service.rollouts.append(rollout)
    _prune(service)
    return service.rollouts[-1]


def end(rollout: pb.Rollout, state: pb.RolloutState.ValueType, now: datetime, reason: str = "") -> None:
    """Gives the rollout the state in which it stays."""
    rollout.state, rollout.reason, rollout.wait = state, reason[:REASON_LENGTH_MAX], ""
    rollout.ended_at.FromDatetime(now)


def open_check(service: pb.Service, now: datetime) -> pb.Rollout | None:
    """Opens or reopens a rollout that only judges the replicas, and returns it.

    Returns None for a first deployment that is paused at its pre_start step, since no replica may run.
    """
    rollout = service.rollouts[-1]
    if rollout.state in OPEN:
        rollout.state = pb.ROLLOUT_STATE_RUNNING
        return rollout
    if service.update_status.state not in PAUSED:
        return open_rollout(service, pb.ROLLOUT_CAUSE_CHECK, rollout.revision, now)
    if is_held_back(service) and not service.gate.HasField("stable"):
        return None
    return open_rollout(service, pb.ROLLOUT_CAUSE_SCALE, rollout.revision, now)


def paused_rollout(service: pb.Service) -> pb.Rollout:
    """Returns the rollout of a service's paused update or rollback. Later ones have only scaled it."""
    return next(rollout for rollout in reversed(service.rollouts) if rollout.state == pb.ROLLOUT_STATE_PAUSED)


def _record_failure(before: pb.Service, service: pb.Service, revision: int, now: datetime) -> None:
    """Pauses the rollout, or fails it and opens that of the automatic rollback."""
    status = service.update_status
    if before.update_status.state in PAUSED:
        return
    is_paused = status.state in PAUSED
    state = pb.ROLLOUT_STATE_PAUSED if is_paused else pb.ROLLOUT_STATE_FAILED
    end(service.rollouts[-1], state, now, status.message)
    if not is_paused:
        open_rollout(service, pb.ROLLOUT_CAUSE_AUTOMATIC_ROLLBACK, revision, now)


def _resume(service: pb.Service, revision: int, now: datetime) -> None:
    """Opens the rollout that tries a paused one again. Failures in the paused one do not count against it."""
    paused = paused_rollout(service)
    first_revision, from_revision = paused.first_revision, paused.from_revision
    first_spec_version = paused.first_spec_version
    is_rollback = service.update_status.state in ROLLED_BACK
    cause = pb.ROLLOUT_CAUSE_ROLLBACK if is_rollback else pb.ROLLOUT_CAUSE_UPDATE
    rollout = open_rollout(service, cause, revision, now)
    rollout.first_revision, rollout.from_revision = first_revision, from_revision
    rollout.first_spec_version = first_spec_version
    rollout.has_updated = rollout.adopts_tasks = True


def _record_change(before: pb.Service, service: pb.Service, revision: int, now: datetime) -> None:
    """Lets a new spec join the unfinished rollout if it leaves that going, or else opens another."""
    state, rollout = service.update_status.state, service.rollouts[-1]
    is_scaling = revision == rollout.revision
    if state in PAUSED:
        paused_rollout(service).revision = revision
        if (check := open_check(service, now)) is not None:
            check.revision = revision
    elif state in UPDATING or (is_scaling and rollout.state in OPEN):
        # A held rollout runs again until the added replicas do.
        rollout.revision, rollout.state = revision, pb.ROLLOUT_STATE_RUNNING
    else:
        cause = pb.ROLLOUT_CAUSE_SCALE if is_scaling else pb.ROLLOUT_CAUSE_UPDATE
        _open_for_change(before, service, cause, revision, now)


def _open_for_change(
    before: pb.Service, service: pb.Service, cause: pb.RolloutCause.ValueType, revision: int, now: datetime
) -> None:
    """Opens the rollout of a new spec. It continues an open one that has the same release."""
    previous = service.rollouts[-1]
    good_revision = previous.revision if updates.is_verified(before) else previous.from_revision
    is_continued = previous.state in OPEN and cause not in ROLLBACKS and _has_same_release(before, service)
    previous.is_continued |= is_continued
    first_revision = previous.first_revision
    rollout = open_rollout(service, cause, revision, now)
    if revision != previous.revision:
        rollout.from_revision = good_revision
    if is_continued and previous.cause not in WITHOUT_REVISION:
        rollout.first_revision = first_revision


def _has_same_release(before: pb.Service, service: pb.Service) -> bool:
    """Whether the tasks' programs differ at most by a restart, or by new data of secrets and configs."""
    if classify(before.spec, service.spec) is not Change.RELEASE:
        return True
    restarted = pb.ServiceSpec()
    restarted.CopyFrom(before.spec)
    restarted.task_template.force_update = service.spec.task_template.force_update
    return has_only_new_data(restarted, service.spec)


def _record_start(service: pb.Service, now: datetime) -> None:
    """Notes that the rollout replaces tasks. An update that no change has asked for gets its own rollout.

    That happens when a paused node with an outdated task becomes active, or a stopped service is started.
    """
    rollout = service.rollouts[-1]
    is_open = rollout.state in OPEN
    if not is_open or rollout.has_updated or rollout.cause in WITHOUT_REVISION:
        rollout.is_continued |= is_open
        rollout = open_rollout(service, pb.ROLLOUT_CAUSE_UPDATE, rollout.revision, now)
        rollout.adopts_tasks = True
    rollout.has_updated = True


def _decides_deployment(rollout: pb.Rollout) -> bool:
    """Whether the rollout's outcome is that of its revisions. A later outage does not blame them."""
    if rollout.cause == pb.ROLLOUT_CAUSE_CHECK:
        return rollout.is_final_check or rollout.state == pb.ROLLOUT_STATE_SUCCEEDED
    return rollout.cause != pb.ROLLOUT_CAUSE_SCALE


def _prune(service: pb.Service) -> None:
    """Drops the rollouts that neither a waiting command nor the history can still ask for."""
    oldest_revision = service.rollouts[-1].revision - _REVISIONS_KEPT
    seen: set[tuple[int, bool]] = set()
    for age, index in enumerate(reversed(range(len(service.rollouts)))):
        rollout = service.rollouts[index]
        key = rollout.first_revision, rollout.cause == pb.ROLLOUT_CAUSE_CHECK
        is_needed = _decides_deployment(rollout) and key not in seen and rollout.revision > oldest_revision
        seen.update([key] * is_needed)
        if not is_needed and age >= _NEWEST_KEPT:
            del service.rollouts[index]
