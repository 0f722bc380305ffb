"""Gives the rules of rollouts (`rules.rollouts`) the revisions, tasks and nodes from the tables."""

from copy import deepcopy
from datetime import UTC, datetime

from swarmlet.api import pb
from swarmlet.rules.rollouts import records, takeover
from swarmlet.rules.rollouts.outcome import judged_rollout
from swarmlet.rules.rollouts.replicas import ReplicaReader
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.lineage import is_same_revision, number_before
from swarmlet.store.tables import Tables


def with_rollouts(view: Tables, service: pb.Service, now: datetime) -> pb.Service:
    """Returns the service, or a copy with the rollouts that an earlier release has not stored."""
    if takeover.is_recorded(service):
        return service
    newest = _newest_revision(view, service)
    return takeover.with_derived_rollouts(service, newest.number, number_before(newest), now)


def revision_number(view: Tables, service: pb.Service) -> int:
    """Returns the number that the service's revision has once the service is stored."""
    stored = view.services.get(service.id) or service
    return _newest_revision(view, stored).number + (not is_same_revision(stored.spec, service.spec))


def replica_reader(view: Tables, service: pb.Service, tasks: list[pb.Task], now: datetime) -> ReplicaReader:
    """Returns the reader of the replicas in the service's newest rollout, by the leader's clock."""

    def running_seconds(task: pb.Task) -> float:
        # A time in the future is from before a reboot that set the clock back, and must not be awaited.
        return abs((now - task.running_since.ToDatetime(UTC)).total_seconds())

    tasks = list(map(ClockSteps(view).task, tasks))
    return ReplicaReader(service, service.rollouts[-1], tasks, view.nodes, running_seconds)


def checked(
    view: Tables, current: pb.Service, now: datetime, *, must_serve: bool = False, is_final: bool = False
) -> pb.Service:
    """Returns the service with a rollout that says whether its replicas run now.

    Its newest rollout serves for that if it is running, or if a new one would at once succeed in the same
    way. So checking a service that is well costs no write. The flags are those of `Rollout`.
    """
    current = with_rollouts(view, current, now)
    service, last = deepcopy(current), current.rollouts[-1]
    if (rollout := records.open_check(service, now)) is None:
        return current
    rollout.must_serve |= must_serve
    if is_final and rollout.cause == pb.ROLLOUT_CAUSE_CHECK:
        # It excuses and tolerates what the update before it has.
        rollout.is_final_check, rollout.has_updated = True, last.has_updated
    is_success = last.state in (pb.ROLLOUT_STATE_SUCCEEDED, pb.ROLLOUT_STATE_HELD)
    if not is_success or last.cause == pb.ROLLOUT_CAUSE_AUTOMATIC_ROLLBACK:
        return service
    tasks = view.tasks.find("service", service.id)
    judged = judged_rollout(replica_reader(view, service, tasks, now).read(), tasks, view.nodes.get, now)
    is_same = all(getattr(judged, name) == getattr(last, name) for name in _OUTCOME_FIELDS)
    return current if is_same else service


_OUTCOME_FIELDS = ("state", "unplaced", "tolerated", "outdated")


def _newest_revision(view: Tables, service: pb.Service) -> pb.ServiceRevision:
    """Returns the stored service's newest revision; only its number if the service has no history yet."""
    if (revision := view.history.newest_revision_of(service.id)) is not None:
        return revision
    has_earlier = service.HasField("previous_spec") and not is_same_revision(
        service.previous_spec, service.spec
    )
    return pb.ServiceRevision(number=1 + has_earlier)
