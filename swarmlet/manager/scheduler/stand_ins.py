"""When a task may stand in for one on a node that is down, which may well be running still.

`manager.returning_tasks` decides which of the two stays when the node is back.
"""

from __future__ import annotations

from datetime import timedelta

from swarmlet.api import pb
from swarmlet.store.tables import Tables, slot_key, volumes_of
from swarmlet.store.volumes import data_storages, ignores_claims, placement_of, unnamed_data

STAND_IN_DELAY = timedelta(seconds=30)
"""How long a node is down before a task that must not run twice starts elsewhere. Docker takes up to 20 s."""


def absent_tasks(view: Tables, task: pb.Task) -> list[pb.Task]:
    """The tasks of the same slot that may return."""
    if not view.tasks.count("may_return", task.service_id):
        return []
    return [other for other in view.tasks.find("slot", slot_key(task)) if other.may_return]


def may_run_twice(view: Tables, task: pb.Task) -> bool:
    """Whether a second task of its slot does no harm: it neither repeats work nor divides data."""
    if task.HasField("job_iteration"):
        return False
    placement = placement_of(view, task)
    wants_protection = placement.single_writer or placement.sticky_volumes
    if ignores_claims(placement) and not wants_protection:
        # The user has said that the data does not matter.
        return True
    # Two tasks with data would each accept writes that the other lacks, and only one of them can stay.
    has_data = volumes_of(task) or data_storages(view, task.spec, task.node_id) or unnamed_data(view, task)
    return not has_data
