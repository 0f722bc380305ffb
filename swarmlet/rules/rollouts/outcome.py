"""How a running rollout ends, once no update replaces tasks in it. Pure, and called only on the leader.

It succeeds when each replica has served for the monitor time or has completed, except those that it excuses
or tolerates. It fails when a replica can no longer do so. Otherwise it keeps running, however long that
takes: a task that keeps crashing may only lack its database.
"""

from collections.abc import Iterable, Sequence
from copy import deepcopy
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.jobs import schedule_of
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.modes import is_job
from swarmlet.api.taskcause import has_cause
from swarmlet.api.taskstate import is_desired, is_running
from swarmlet.api.updatestate import PAUSED, ROLLED_BACK, tolerates
from swarmlet.rules.rollouts.records import REASON_LENGTH_MAX, end
from swarmlet.rules.rollouts.replicas import NodeOf, Replicas, Slot, is_end_awaited
from swarmlet.rules.services.readiness import ELSEWHERE_SECONDS, published_ports, start_period_seconds
from swarmlet.rules.services.revision import Revision
from swarmlet.rules.services.updates import is_verified
from swarmlet.rules.tasks.closed_ports import describe_closed
from swarmlet.rules.tasks.slot_tasks import Phase
from swarmlet.rules.tasks.task_errors import format_failures, together


def judged_rollout(
    replicas: Replicas, tasks: Sequence[pb.Task], node_of: NodeOf, now: datetime
) -> pb.Rollout:
    """Returns a copy of the service's running rollout, with the state that the replicas give it now."""
    service = replicas.service
    rollout = deepcopy(service.rollouts[-1])
    rollout.wait = ""
    if (is_scheduled := _is_scheduled(service)) is not None:
        return _succeeded(rollout, service, now) if is_scheduled else rollout
    awaited = [slot for slot in replicas.slots.values() if not _has_paused_revision(service, slot, node_of)]
    unsettled = [slot for slot in awaited if not slot.is_settled]
    is_complete = len(replicas.slots) == replicas.total
    unplaced = _describe(unsettled) if is_complete and _are_excused(replicas, unsettled) else ""
    is_tolerated = is_complete and not unplaced and _are_tolerated(replicas, unsettled)
    if not is_complete or (unsettled and not (unplaced or is_tolerated)):
        given_up = [slot for slot in unsettled if slot.phase is Phase.GIVEN_UP]
        if given_up and not (is_job(service.spec.mode) and any(map(is_desired, tasks))):
            end(rollout, pb.ROLLOUT_STATE_FAILED, now, _describe(given_up))
        elif not rollout.reason:
            troubled = (slot for slot in unsettled if slot.trouble and not slot.is_excused)
            rollout.reason = (_describe(troubled) or (replicas.note if replicas.total else ""))[
                :REASON_LENGTH_MAX
            ]
        return rollout
    if not replicas.total and any(is_end_awaited(service, task, node_of) for task in tasks):
        return rollout
    if not replicas.slots or _serves(rollout, replicas, now):
        rollout.unplaced, rollout.outdated = (
            unplaced[:REASON_LENGTH_MAX],
            replicas.outdated[:REASON_LENGTH_MAX],
        )
        rollout.tolerated = _describe(unsettled)[:REASON_LENGTH_MAX] if is_tolerated else ""
        _succeeded(rollout, service, now)
    return rollout


def _succeeded(rollout: pb.Rollout, service: pb.Service, now: datetime) -> pb.Rollout:
    if service.update_status.state == pb.UPDATE_STATE_HELD:
        rollout.state, rollout.reason = pb.ROLLOUT_STATE_HELD, ""
    else:
        end(rollout, pb.ROLLOUT_STATE_SUCCEEDED, now)
    return rollout


def _is_scheduled(service: pb.Service) -> bool | None:
    """For a job whose runs no rollout awaits, returns whether its schedule is in effect; else None."""
    status = service.job_status
    if schedule_of(service.spec.mode) is not None:
        return status.HasField("next_run")
    # The job's schedule was removed before its first run, so no run will start.
    return True if service.HasField("job_status") and not status.HasField("last_execution") else None


def _has_paused_revision(service: pb.Service, slot: Slot, node_of: NodeOf) -> bool:
    """Whether the slot runs the revision of a paused update or rollback, which is known to fail."""
    state = service.update_status.state
    if state not in PAUSED or (state in ROLLED_BACK and is_verified(service)):
        return False
    return not Revision(service, node_of).is_outdated(slot.task)


def _are_excused(replicas: Replicas, unsettled: Sequence[Slot]) -> bool:
    """Whether the slots are excused beside one that is up, or are second servers. A job needs all of its."""
    if is_job(replicas.service.spec.mode):
        return False
    # A second server gets a warning, not an error: under Docker, such a command succeeds.
    are_second_servers = all(
        slot.awaits_node and has_cause(slot.task.status, pb.TASK_CAUSE_KIND_SECOND_SERVER)
        for slot in unsettled
    )
    return are_second_servers or (replicas.up > 0 and all(slot.is_excused for slot in unsettled))


def _are_tolerated(replicas: Replicas, unsettled: Sequence[Slot]) -> bool:
    """Whether the slots keep failing after an update whose failure ratio tolerates that many."""
    service = replicas.service
    if not (unsettled and service.rollouts[-1].has_updated and all(slot.trouble for slot in unsettled)):
        return False
    return tolerates(service.spec.update_config, len(unsettled) / replicas.total)


def _serves(rollout: pb.Rollout, replicas: Replicas, now: datetime) -> bool:
    """Whether settled replicas serve what the service must. If not, fails the rollout or stores its wait."""
    service, slots = replicas.service, replicas.slots.values()
    if rollout.must_serve and all(slot.is_done for slot in slots):
        reason = "ended with exit code 0, but has to keep running to take over a route"
        end(rollout, pb.ROLLOUT_STATE_FAILED, now, format_failures({reason: [slot.name for slot in slots]}))
        return False
    reasons = [(slot.name, _describe_loopback(service, slot.task)) for slot in slots]
    if service.update_status.state in PAUSED or not all(reason for _, reason in reasons):
        return True
    # Some programs first run a temporary server on loopback, as database images do.
    rollout.wait = reasons[0][1]
    if replicas.running_seconds >= max(
        ELSEWHERE_SECONDS, *(start_period_seconds(slot.task) for slot in slots)
    ):
        advice = f"run `swarmlet service update --no-port-check {service.spec.name}`"
        if STACK_LABEL in service.spec.labels:
            # The next deployment would undo the flag.
            advice = "add `x-swarmlet: {no_port_check: true}` to the service in its file"
        reason = f"{format_failures(together(reasons))}\nIf the port is closed on purpose, {advice}"
        end(rollout, pb.ROLLOUT_STATE_FAILED, now, reason)
    return False


def _describe_loopback(service: pb.Service, task: pb.Task) -> str:
    """Says that the task listens only on loopback, if it does so at a published port; else returns ""."""
    observed = task.status.observed_ports
    ports = published_ports(service.spec.endpoint_spec).intersection(observed.on_loopback)
    if not ports or observed.listening or service.spec.no_port_check or not is_running(task):
        return ""
    addresses = [f"127.0.0.1:{port}" for port in observed.on_loopback]
    return describe_closed(pb.ClosedPorts(ports=sorted(ports), listening=addresses))


def _describe(slots: Iterable[Slot]) -> str:
    return format_failures(together((slot.name, slot.trouble) for slot in slots))
