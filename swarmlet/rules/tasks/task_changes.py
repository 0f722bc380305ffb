"""What a new spec does to the tasks of a service: which stay, which are replaced, how many come and go. Pure.

For the preview of a plan, and for the manager that tries to place the new tasks.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import count, islice

from swarmlet.api import pb
from swarmlet.api.jobs import schedule_of
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import is_desired, is_desired_up, is_ready
from swarmlet.rules.nodes.global_nodes import exclusion_reason, may_stay
from swarmlet.rules.services.identity import has_identity
from swarmlet.rules.services.revision import Revision, has_gates, is_rotation, revision_digest
from swarmlet.rules.tasks.removal_order import IDLE, removal_order
from swarmlet.rules.tasks.slot_tasks import Key, Phase, SlotTasks, group_slots, slot_of

type Slot = Key


@dataclass
class TaskChanges:
    kept: list[pb.Task] = field(default_factory=list)
    replaced: list[pb.Task] = field(default_factory=list)
    removed: list[pb.Task] = field(default_factory=list)
    created: list[Slot] = field(default_factory=list)
    pre_start_steps: int = 0
    """How many pre_start steps run before any task gets the new revision."""
    held_after: int = 0
    """The number of canaries, if the rollout is held at them."""


def task_changes(
    current: pb.ServiceSpec | None,
    spec: pb.ServiceSpec | None,
    tasks: Iterable[pb.Task],
    nodes: Mapping[str, pb.Node],
) -> TaskChanges:
    """Predicts what happens to a service's tasks.

    `current` is None for a new service, and `spec` is None for a service that is being removed. `tasks` are
    all tasks of the service.
    """
    tasks = [task for task in tasks if not task.one_off]
    if spec is None:
        return TaskChanges(removed=list(filter(is_desired, tasks)))
    if is_job(spec.mode):
        running = list(filter(is_desired, tasks))
        if not begins_run(current, spec):
            return TaskChanges(kept=running)
        return TaskChanges(removed=running, created=slots_of(spec, nodes.values()))

    revision = Revision.after(current or spec, spec, nodes.get)
    taken = _taken_slots(tasks, revision)
    changes = TaskChanges()
    if spec.mode.HasField("global"):
        eligible = dict.fromkeys(slots_of(spec, nodes.values()))
        changes.created = [slot for slot in eligible if slot not in taken]
        for slot in [slot for slot in taken if slot not in eligible]:
            task, node = taken.pop(slot), nodes.get(slot[1])
            is_paused = node is not None and may_stay(spec, node)
            if is_desired_up(task):
                (changes.kept if is_paused else changes.removed).append(task)
    else:
        missing = spec.mode.replicated.replicas - len(taken)
        free_slots = ((number, "") for number in count(1) if (number, "") not in taken)
        changes.created = list(islice(free_slots, max(missing, 0)))
        order = _by_expendability(taken, spec.task_template, nodes) if missing < 0 else []
        changes.removed = [taken.pop(slot) for slot in order[: max(-missing, 0)]]
    for task in taken.values():
        (changes.replaced if revision.is_outdated(task) else changes.kept).append(task)
    return changes


def slots_of(spec: pb.ServiceSpec, nodes: Iterable[pb.Node]) -> list[Slot]:
    """Returns the slots that a new service, or a new run of a job, begins with."""
    match spec.mode.WhichOneof("mode"):
        case "replicated":
            number = spec.mode.replicated.replicas
        case "replicated_job":
            number = min(spec.mode.replicated_job.max_concurrent, spec.mode.replicated_job.total_completions)
        case _:
            return [(0, node.id) for node in nodes if not exclusion_reason(spec, node)]
    return [(slot, "") for slot in range(1, number + 1)]


def has_failed_permanently(service: pb.Service, tasks: Iterable[pb.Task]) -> bool:
    """Whether a job, or a service that runs once, has a task that has failed and is not restarted."""
    if schedule_of(service.spec.mode) is not None:
        return False
    return any(slot.phase is Phase.GIVEN_UP for slot in _slots_of_run(service, tasks))


def has_exited(service: pb.Service, tasks: Iterable[pb.Task]) -> bool:
    """Whether all of the service's tasks have completed or failed, and none is restarted or repeated."""
    slots = _slots_of_run(service, tasks)
    # A global service has only past tasks on a node that it has left.
    slots = [slot for slot in slots if slot.number or slot.is_taken or slot.phase is Phase.DONE] or slots
    have_ended = all(slot.phase in (Phase.DONE, Phase.GIVEN_UP) and not slot.next_run for slot in slots)
    return have_ended and schedule_of(service.spec.mode) is None


def _slots_of_run(service: pb.Service, tasks: Iterable[pb.Task]) -> list[SlotTasks]:
    """Groups the service's tasks by slot; for a job, only those of its last run."""
    service_tasks = (task for task in tasks if task.service_id == service.id)
    return group_slots(
        task for task in service_tasks if task.job_iteration == service.job_status.job_iteration
    )


def begins_run(current: pb.ServiceSpec | None, spec: pb.ServiceSpec) -> bool:
    """Whether deploying `spec` starts a run of the job at once. `current` is None for a new job."""
    if current is None:
        return schedule_of(spec.mode) is None
    is_forced = spec.task_template.force_update > current.task_template.force_update
    is_scheduled = schedule_of(spec.mode) is not None or schedule_of(current.mode) is not None
    return is_forced or (spec != current and not is_scheduled)


def _taken_slots(tasks: Iterable[pb.Task], revision: Revision) -> dict[Slot, pb.Task]:
    """Maps each occupied slot to its task: one that fits the new spec, or the last of an ended slot."""
    taken = (slot for slot in group_slots(tasks, revision.is_outdated) if slot.is_taken)
    return {slot_of(slot.newest): (slot.current or slot.outdated or [slot.last])[-1] for slot in taken}


def _by_expendability(
    taken: Mapping[Slot, pb.Task], template: pb.TaskSpec, nodes: Mapping[str, pb.Node]
) -> list[Slot]:
    """Sorts slots in the order of a scale-down, the first to be removed first."""
    if has_identity(template):
        return sorted(taken, reverse=True)
    tasks = {number: task for (number, _), task in taken.items()}
    faults = {number: IDLE * (not is_ready(task)) for number, task in tasks.items()}
    slot_nodes = {number: nodes[task.node_id] for number, task in tasks.items() if task.node_id in nodes}
    steps = removal_order(template, tasks, slot_nodes, faults)
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return [(number, "") for number in end.value]


def add_gates(changes: TaskChanges, current: pb.Service | None, spec: pb.ServiceSpec) -> None:
    """Sets in `changes` the pre_start steps and canaries that will hold back the rollout of `spec`.

    Do not call it for a rollback, which has no gates.
    """
    if not has_gates(spec):
        return
    gate, digest = pb.RolloutGate() if current is None else current.gate, revision_digest(spec)
    is_new = current is None or digest != revision_digest(current.spec)
    if digest == gate.stable_digest or not (is_new or gate.stage):
        return
    if is_new:
        is_exempt = current is not None and is_rotation(current, spec)
        changes.pre_start_steps = 0 if is_exempt else len(spec.pre_start.steps)
    elif gate.stage == pb.ROLLOUT_STAGE_PRE_START:
        changes.pre_start_steps = len(spec.pre_start.steps) - gate.step
    slots = len(changes.kept) + len(changes.replaced) + len(changes.created)
    if changes.replaced and spec.canary.tasks < slots:
        changes.held_after = spec.canary.tasks
