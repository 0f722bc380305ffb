"""What the rollback of a stack does with migrations and other services that run once. Pure.

It never runs their earlier version, which may fail on the new schema, or repeat a seed.
"""

from collections.abc import Sequence
from copy import deepcopy

from swarmlet.api import pb
from swarmlet.api.modes import is_global, is_job
from swarmlet.rules.services.revision import Revision
from swarmlet.rules.services.scaling import how_to_stop, set_replicas
from swarmlet.rules.tasks.slot_tasks import group_slots
from swarmlet.rules.tasks.task_changes import has_exited
from swarmlet.stack.history import ServiceHistory

_FAILURES = (pb.TASK_STATE_FAILED, pb.TASK_STATE_REJECTED)
_IN_PROGRESS = (pb.TASK_STATE_STARTING, pb.TASK_STATE_RUNNING)


def is_migration(history: ServiceHistory, number: int, tasks: Sequence[pb.Task]) -> bool:
    """Whether the service runs once: as its files declare, or as its revision `number` did by completing.

    The present revision proves nothing, because a broken server may exit with 0 too. Nor does the
    completion of a service with a port or route, which no migration has.
    """
    if history.runs_once:
        return True
    spec = next((revision.spec for revision in history.revisions if revision.number == number), None)
    if spec is None or is_job(spec.mode) or spec.endpoint_spec.ports or spec.endpoint_spec.routes:
        return False
    policy = spec.task_template.restart_policy
    if policy.condition not in (pb.RESTART_CONDITION_NONE, pb.RESTART_CONDITION_ON_FAILURE):
        return False
    slots = group_slots(tasks_of(history.service, spec, tasks))
    return bool(slots) and all(slot.last.status.state == pb.TASK_STATE_COMPLETE for slot in slots)


def plan_migration(service: pb.Service, tasks: Sequence[pb.Task]) -> tuple[pb.ServiceSpec | None, str]:
    """Returns the spec that stops the retries of a failed migration, if one is needed, and a note.

    A later success would change the data under the earlier release. A running attempt is not interrupted,
    because that could leave the data half migrated.
    """
    name = service.spec.name
    attempts = tasks_of(service, service.spec, tasks)
    if has_exited(service, tasks) or all(task.desired_state == pb.TASK_STATE_REMOVE for task in attempts):
        return None, f"service {name} runs once, and is not run again: what it did to data stays"
    if is_global(service.spec.mode):
        return None, f"service {name} runs once, and has not ended yet. {how_to_stop(service.spec)}"
    states = {task.status.state for task in attempts}
    if states.isdisjoint(_FAILURES) or states.intersection(_IN_PROGRESS):
        return (
            None,
            f'service {name} runs once, and has not ended yet: "swarmlet service scale {name}=0" stops it',
        )
    stopped = deepcopy(service.spec)
    set_replicas(stopped, 0)
    return (
        stopped,
        f"service {name} has failed, and is scaled to 0 to end its retries: what it did to data stays",
    )


def tasks_of(service: pb.Service, spec: pb.ServiceSpec, tasks: Sequence[pb.Task]) -> list[pb.Task]:
    """Returns the service's tasks that were made from this version of its spec."""
    revision = Revision(pb.Service(spec=spec), lambda _: None)
    return [
        task
        for task in tasks
        if task.service_id == service.id and not task.one_off and revision.is_same_release(task)
    ]
