"""Derives the rollouts that a leader of 0.12 or earlier has not stored, and whose tasks belong to them. Pure.

Leadership may pass both ways during an upgrade, and an old state directory or backup has no rollouts at all.
Such a leader keeps the fields that it does not know, so `Service.rollout_mark` shows whether it has changed a
service. It reads `update_status`, `last_good` and the gate, which every leader still writes.

Only this module compares a task's clock with the start of an update.
"""

from collections.abc import Iterable
from copy import deepcopy
from datetime import UTC, datetime
from typing import Final

from swarmlet.api import pb
from swarmlet.api.releases import release_of
from swarmlet.api.taskstate import ended_at, is_terminal
from swarmlet.api.updatestate import PAUSED, ROLLED_BACK
from swarmlet.rules.rollouts.records import OPEN, end, mark_of, newest_rollout, open_rollout
from swarmlet.rules.services.revision import is_held_back

_FIRST_RELEASE: Final = (0, 13)
"""The first release that stores rollouts."""
UPGRADE_ADVICE: Final = (
    'a manager runs Swarmlet 0.12, which does not record how a change ends. Run "swarmlet node upgrade", '
    "or use the command of 0.12 until then"
)


def has_earlier_leader(nodes: Iterable[pb.Node]) -> bool:
    """Whether the leader among the listed nodes is known to store no rollouts."""
    versions = (node.description.swarmlet_version for node in nodes if node.manager_status.leader)
    return any((0,) < release_of(version) < _FIRST_RELEASE for version in versions)


def is_recorded(service: pb.Service) -> bool:
    """Whether the service's rollouts are up to date, because no earlier release has changed it since."""
    return bool(service.rollouts) and service.rollout_mark == mark_of(service)


def with_derived_rollouts(
    current: pb.Service, revision: int, good_revision: int, now: datetime
) -> pb.Service:
    """Returns a copy of the service with the rollouts that its update status implies.

    The numbers are those of its present revision, and of the one to which a rollback of that returns.
    """
    service = deepcopy(current)
    status, mark, previous = service.update_status, service.rollout_mark, newest_rollout(service)
    is_same_spec = mark.spec_version == service.spec_version.index
    if status.failure and not is_same_spec:
        is_own = previous.state in OPEN and previous.revision == revision - 1
        failed = previous if is_own else open_rollout(service, pb.ROLLOUT_CAUSE_UPDATE, revision - 1, now)
        end(failed, pb.ROLLOUT_STATE_FAILED, now, status.failure)
    is_same_update = mark.update_started_ns in (0, status.started_at.ToNanoseconds())
    if is_same_spec and is_same_update and previous.state in OPEN:
        rollout = previous
        rollout.state = pb.ROLLOUT_STATE_RUNNING
    else:
        previous.is_continued |= is_same_spec and previous.state in OPEN
        cause = pb.ROLLOUT_CAUSE_ROLLBACK if status.state in ROLLED_BACK else pb.ROLLOUT_CAUSE_UPDATE
        rollout = open_rollout(
            service, pb.ROLLOUT_CAUSE_AUTOMATIC_ROLLBACK if status.failure else cause, revision, now
        )
    rollout.from_revision, rollout.has_updated = good_revision, bool(status.state)
    rollout.first_spec_version = status.first_spec_version or service.spec_version.index
    if status.state:
        rollout.adopts_tasks = True
        rollout.started_at.CopyFrom(status.started_at)
    if status.state in PAUSED:
        end(rollout, pb.ROLLOUT_STATE_PAUSED, now, status.message)
    elif status.state == pb.UPDATE_STATE_HELD:
        rollout.state = pb.ROLLOUT_STATE_HELD
    service.rollout_mark.CopyFrom(mark_of(service))
    return service


def derived_rollout_number(service: pb.Service, task: pb.Task) -> int:
    """Returns the rollout of a task that names none; 0 if the task is older than all that are recorded.

    It is the one during which the task was created, or a resumed one during which the task has ended.
    """
    created_ns = task.created_at.ToNanoseconds()
    for rollout in reversed(service.rollouts):
        first_spec_version = 0 if is_held_back(service) else rollout.first_spec_version
        is_tried = rollout.adopts_tasks and task.spec_version.index >= first_spec_version
        has_ended_since = is_terminal(task.status.state) and ended_at(task) >= rollout.started_at.ToDatetime(
            UTC
        )
        if created_ns >= rollout.started_at.ToNanoseconds() or (is_tried and has_ended_since):
            return rollout.number
    return 0
