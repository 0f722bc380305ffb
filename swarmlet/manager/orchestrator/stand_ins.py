"""When a task may stand in for one on a node that is down, which may well be running still.

`manager.returning_tasks` decides which of the two stays when the node is back.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.manager.orchestrator.tasks import time_of
from swarmlet.rules.identity import has_slot_hostname
from swarmlet.store.tables import Tables, slot_key, volumes_of
from swarmlet.store.volumes import data_storages, ignores_claims, placement_of, unnamed_data

STAND_IN_DELAY = timedelta(seconds=30)
"""How long a node is down before a task that must not run twice starts elsewhere. Docker takes up to 20 s."""


def absent_tasks(view: Tables, task: pb.Task) -> list[pb.Task]:
    """The tasks of the same slot that may return."""
    if not view.tasks.count("may_return", task.service_id):
        return []
    return [other for other in view.tasks.find("slot", slot_key(task)) if other.may_return]


def awaited_until(view: Tables, absent: pb.Task, node: pb.Node) -> datetime | None:
    """Returns when a task may start in place of one on a node that is down; None if at once.

    It makes no difference whether `absent` was told to stop: its node may not have heard that.
    """
    # Sticky volumes have a wait of their own.
    waits_for_data = not placement_of(view, absent).sticky_volumes and _has_data(view, absent)
    if not (waits_for_data or _is_unique(view, absent)):
        return None
    lost_at = absent.node_lost_at if absent.HasField("node_lost_at") else node.status.down_since
    return time_of(lost_at) + STAND_IN_DELAY


def may_run_twice(view: Tables, task: pb.Task) -> bool:
    """Whether a second task of its slot does no harm."""
    return not (_is_unique(view, task) or _has_data(view, task))


def _is_unique(view: Tables, task: pb.Task) -> bool:
    """Whether a second task of its slot would repeat its work, or take its name."""
    return task.HasField("job_iteration") or has_slot_hostname(task.spec) or _is_migration(view, task)


def _is_migration(view: Tables, task: pb.Task) -> bool:
    """Whether other services of its stack wait for the task to complete, by the last files that said so."""
    if task.spec.restart_policy.condition == pb.RESTART_CONDITION_ANY:
        return False
    deployments = (revision.deployment for revision in reversed(view.history.revisions_of(task.service_id)))
    return next((each.must_complete for each in deployments if each.key), False)


def _has_data(view: Tables, task: pb.Task) -> bool:
    """Whether two tasks of its slot would each accept writes that the other lacks."""
    placement = placement_of(view, task)
    wants_protection = placement.single_writer or placement.sticky_volumes
    if ignores_claims(placement) and not wants_protection:
        # The user has said that the data does not matter.
        return False
    return bool(volumes_of(task) or data_storages(view, task.spec, task.node_id) or unnamed_data(view, task))
