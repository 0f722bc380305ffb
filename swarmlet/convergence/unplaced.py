"""Decides how a waiting command treats slots without a node. Pure.

Such a slot is excused if the command has not caused its wait: it had no node before, or it is a job's and
queues behind the others.
"""

import math
from collections.abc import Set

from swarmlet.api import pb
from swarmlet.api.modes import is_job
from swarmlet.api.taskcause import has_cause
from swarmlet.api.updatestate import is_rolling_back
from swarmlet.convergence.goal import ROLLING
from swarmlet.convergence.results import ConvergenceStatus, Slot
from swarmlet.rules.tasks.slot_tasks import Key, Phase
from swarmlet.rules.tasks.task_errors import format_failures, together


def awaits_node(slot: Slot) -> bool:
    """Whether the slot's task has no node, and a reason for that is known."""
    return slot.task.status.state < pb.TASK_STATE_ASSIGNED and bool(slot.trouble)


def describe_unplaced(status: ConvergenceStatus, excused: Set[Key]) -> str:
    """Describes the slots that are `excused`, or are second servers.

    Returns an empty text unless all other slots are settled. A job needs all of its slots.
    """
    unsettled = {key: slot for key, slot in status.slots.items() if not slot.is_settled}
    if is_job(status.service.spec.mode) or len(status.slots) < status.total:
        return ""
    # A second server gets a warning, not an error: under Docker, such a command succeeds.
    are_second_writers = all(
        awaits_node(slot) and has_cause(slot.task.status, pb.TASK_CAUSE_KIND_SECOND_SERVER)
        for slot in unsettled.values()
    )
    if not (are_second_writers or (status.up and unsettled.keys() <= excused)):
        return ""
    return format_failures(together((slot.name, slot.trouble) for slot in unsettled.values()))


def excused_seconds(status: ConvergenceStatus) -> float:
    """How long after the last progress the wait timeout starts for excused slots.

    It does not start while a task that has a node is on its way: that task's own limit applies. It does start
    after an update's delay, since the update may be stuck at an excused slot.
    """
    unsettled = (slot for slot in status.slots.values() if not slot.is_settled)
    if any(not awaits_node(slot) and slot.phase is not Phase.GIVEN_UP for slot in unsettled):
        return math.inf
    service = status.service
    config = service.spec.rollback_config if is_rolling_back(service) else service.spec.update_config
    return config.delay_ns / 1e9 if service.update_status.state in ROLLING else 0
