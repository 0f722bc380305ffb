"""When a task may stand in for one on a node that is down, which may well be running still.

`manager.returning_tasks` decides which of the two stays when the node is back.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.manager.orchestrator.tasks import time_of
from swarmlet.placement.overlap import HAS_DATA, Act, why_no_overlap
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.volumes import placement_of

STAND_IN_DELAY = timedelta(seconds=30)
"""How long a node is down before a task that must not run twice starts elsewhere. Docker takes up to 20 s."""


def absent_tasks(view: Tables, task: pb.Task) -> list[pb.Task]:
    """The tasks of the same slot that may return, with their times by the present clock."""
    if not view.tasks.count("may_return", task.service_id):
        return []
    clock = ClockSteps(view)
    return [clock.task(other) for other in view.tasks.find("slot", slot_key(task)) if other.may_return]


def awaited_until(view: Tables, absent: pb.Task, node: pb.Node) -> datetime | None:
    """Returns when a task may start in place of one on a node that is down; None if at once.

    It makes no difference whether `absent` was told to stop: its node may not have heard that.
    """
    reason = why_no_stand_in(view, absent)
    # Sticky volumes have a wait of their own.
    if not reason or (reason == HAS_DATA and placement_of(view, absent).sticky_volumes):
        return None
    if absent.HasField("node_lost_at"):
        return time_of(absent.node_lost_at) + STAND_IN_DELAY
    return ClockSteps(view).time_of(node, node.status.down_since) + STAND_IN_DELAY


def why_no_stand_in(view: Tables, task: pb.Task) -> str:
    """Says why the task must not run beside one on a node that is down; empty if it may."""
    service = view.services.get(task.service_id)
    spec = pb.ServiceSpec(task_template=task.spec) if service is None else service.spec
    return why_no_overlap(view, spec, task, Act.NODE_LOSS)
