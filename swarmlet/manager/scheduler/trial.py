"""Runs the real scheduler on a scratch copy of the swarm's state, to find the tasks that would get no node.

`manager.preview` uses the same trial to find where tasks would go. Nothing is committed. It works in small
steps, on any manager.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import datetime
from itertools import chain, count

from swarmlet.api import pb
from swarmlet.api.jobs import schedule_of
from swarmlet.api.modes import is_global
from swarmlet.api.taskstate import is_desired, is_occupying, is_terminal
from swarmlet.manager.orchestrator.tasks import next_sequence
from swarmlet.manager.reconcile import PLANNING_SECONDS_MAX, Controller, Key
from swarmlet.manager.scheduler.scheduler import Scheduler
from swarmlet.manager.scheduler.volumes import INVENTORY_DELAY
from swarmlet.placement.filters import Pipeline
from swarmlet.placement.fit import model_task
from swarmlet.placement.node_set import NodeInfo, NodeSet
from swarmlet.placement.overlap import Act, why_no_overlap
from swarmlet.rules.tasks.slot_tasks import slot_of
from swarmlet.rules.tasks.task_changes import Slot, slots_of, task_changes
from swarmlet.store.tables import StoredObject, Tables, unwrap
from swarmlet.store.transaction import Transaction

TASKS_MAX = 10_000
"""The maximum number of new tasks in one trial. Services that would exceed it are left out of the result."""
PASSES_MAX = 100


async def try_placement(
    view: Tables, request: pb.PreviewServicesRequest, now: datetime
) -> dict[str, list[pb.UnplacedTasks]]:
    """Returns the tasks that would find no node, by the names of the request's services.

    Services with too many tasks to try are left out.
    """
    tables = (view.clusters, view.nodes, view.networks, view.services, view.volume_claims, view.tasks)
    # Stored objects never change, so this list stays consistent.
    objects: list[StoredObject] = [value for table in tables for value in table]
    trial = _PlacementTrial(request, now)
    await run_in_slices(trial.run(objects))
    return trial.unplaced


async def run_in_slices(steps: Iterable[None]) -> None:
    """Exhausts the iterable, and regularly yields to the event loop between its steps."""
    clock = asyncio.get_running_loop().time
    paused_at = clock()
    for _ in steps:
        if clock() - paused_at > PLANNING_SECONDS_MAX:
            await asyncio.sleep(0)
            paused_at = clock()


class Trial:
    """A scratch state to which controllers' edits apply at once. Generators yield where a trial may pause."""

    def __init__(self, now: datetime) -> None:
        self.view = Tables()
        self.node_set = NodeSet()
        self._now = now
        self._scheduler = Scheduler(self.node_set, is_trial=True)
        self._ids = (f"trial{number:06}" for number in count())
        self._predecessors: dict[str, str] = {}
        """Maps the id of each new task to the id of the task that it replaces."""

    def put_service(self, spec: pb.ServiceSpec) -> pb.Service:
        """Creates or updates the service with the spec's name in the trial's state, and returns it."""
        current = self.view.services.by_name(spec.name)
        service = pb.Service(id=next(self._ids) if current is None else current.id, spec=spec)
        service.spec_version.index = 1 if current is None else current.spec_version.index + 1
        self.view.services.put(service)
        return service

    def add_task(self, service: pb.Service, slot: Slot) -> str:
        """Creates a pending task in an empty slot, and returns the task's id."""
        task = self._task(service, slot)
        self.view.tasks.put(task)
        return task.id

    def replace_task(self, service: pb.Service, old: pb.Task, order: pb.UpdateOrder.ValueType) -> str:
        """Creates a task that replaces `old`, as an update with that order would, and returns its id."""
        task = self._task(service, slot_of(old))
        if not is_occupying(old):
            self.end_task(old.id)
        else:
            self._predecessors[task.id] = old.id
            task.desired_state = pb.TASK_STATE_READY
            if why_no_overlap(self.view, service.spec, old, Act.UPDATE, order):
                task.takes_place_of = old.id
        self.view.tasks.put(task)
        return task.id

    def end_task(self, task_id: str) -> None:
        """Sets the task's state and desired state to SHUTDOWN in the trial's scratch copy of the state."""
        task = pb.Task()
        task.CopyFrom(self.view.tasks.get(task_id) or task)
        task.desired_state = pb.TASK_STATE_SHUTDOWN
        task.status.state = pb.TASK_STATE_SHUTDOWN
        self._put(task)

    def reconcile(self, controller: Controller, keys: Iterable[Key]) -> Iterator[None]:
        """Plans each key once with the controller, and applies the edits to the trial's scratch state.

        Keys that the plans queue are planned too. Yields between steps, so that the caller may pause.
        """
        queue = list(keys)
        planned_keys = set(queue)
        for key in queue:
            plan = controller.plan(self.view, key, self._now)
            for edit in chain(plan.edits, plan.gradual):
                if edit is not None:
                    transaction = Transaction(self.view, lambda: next(self._ids))
                    edit(transaction)
                    self._apply(transaction)
                yield
            others = [other for other in dict.fromkeys(plan.others) if other not in planned_keys]
            queue += others
            planned_keys.update(others)
            yield

    def schedule(self) -> Iterator[None]:
        """Runs the scheduler until a pass places nothing.

        Once a task is assigned, the trial ends its predecessor, which may make room for other tasks.
        """
        tasks = self.view.tasks
        for _ in range(PASSES_MAX):
            waiting_before = tasks.count("state", pb.TASK_STATE_PENDING)
            yield from self.reconcile(self._scheduler, self._scheduler.all_keys(self.view))
            waiting = {task.id for task in tasks.find("state", pb.TASK_STATE_PENDING)}
            if len(waiting) == waiting_before:
                return
            for task_id in [task_id for task_id in self._predecessors if task_id not in waiting]:
                self.end_task(self._predecessors.pop(task_id))
                yield

    def _apply(self, transaction: Transaction) -> None:
        """Writes the transaction's changes to the trial's scratch copy of the state."""
        for change in transaction.changes:
            value = unwrap(change.object)
            if change.kind == pb.CHANGE_KIND_DELETE:
                self.view.table_for(value).remove(value.id)
            else:
                self._put(value)

    def _put(self, value: StoredObject) -> None:
        """Increments the object's version, and stores the object in the trial's scratch copy of the state."""
        # The scheduler tells by the version whether a task has changed.
        value.version.index += 1
        self.view.table_for(value).put(value)

    def _task(self, service: pb.Service, slot: Slot) -> pb.Task:
        """Returns a task as the allocator hands it to the scheduler, but without addresses."""
        task = model_task(service, slot, self.view.networks.get)
        task.id = next(self._ids)
        task.sequence = next_sequence(self.view, task)
        # Backdate the task so that it claims volumes at once: a trial does not wait for the nodes' reports.
        task.created_at.FromDatetime(self._now - INVENTORY_DELAY)
        return task


class _PlacementTrial(Trial):
    def __init__(self, request: pb.PreviewServicesRequest, now: datetime) -> None:
        super().__init__(now)
        self._request = request
        self._tasks_left = TASKS_MAX
        self.unplaced: dict[str, list[pb.UnplacedTasks]] = {}

    def run(self, objects: list[StoredObject]) -> Iterator[None]:
        """Copies the objects, applies the requested specs, runs the scheduler, and fills `unplaced`."""
        yield from self._copy_state(objects)
        # Scheduled jobs are placed last: they run later, beside all other services.
        for is_scheduled in (False, True):
            specs = [
                spec for spec in self._request.specs if (schedule_of(spec.mode) is not None) == is_scheduled
            ]
            for spec in specs:
                yield from self._change(spec)
            yield from self.schedule()
            for spec in specs:
                if spec.name in self.unplaced and (service := self.view.services.by_name(spec.name)):
                    yield from self._report(service)

    def _copy_state(self, objects: list[StoredObject]) -> Iterator[None]:
        """Fills the trial's state with the objects and the requested networks, without irrelevant tasks."""
        removed = set(self._request.removed_service_ids)
        names = {spec.name for spec in self._request.specs}
        for value in objects:
            # Ended tasks only matter to their own service: they tell where its volumes are.
            if not isinstance(value, pb.Task) or (
                value.service_id not in removed
                and (value.service_name in names or not is_terminal(value.status.state))
            ):
                self.view.table_for(value).put(value)
            yield
        for spec in self._request.networks:
            self.view.networks.put(pb.Network(id=spec.name, spec=spec))

    def _change(self, spec: pb.ServiceSpec) -> Iterator[None]:
        """Stores the service, and gives it its new tasks as if all were updated at once."""
        view = self.view
        current = view.services.by_name(spec.name)
        nodes = {node.id: node for node in view.nodes}
        tasks = [] if current is None else view.tasks.find("service", current.id)
        changes = task_changes(None if current is None else current.spec, spec, tasks, nodes)
        if schedule_of(spec.mode) is not None:
            changes.removed = list(filter(is_desired, tasks))
            changes.created = slots_of(spec, nodes.values())
        if (number := len(changes.created) + len(changes.replaced)) > self._tasks_left:
            return
        self._tasks_left -= number
        self.unplaced[spec.name] = []
        service = self.put_service(spec)
        for task in changes.removed:
            self.end_task(task.id)
            yield
        for slot in changes.created:
            self.add_task(service, slot)
            yield
        for old in changes.replaced:
            self.replace_task(service, old, spec.update_config.order)
            yield

    def _report(self, service: pb.Service) -> Iterator[None]:
        """Records in `unplaced` how many of the service's tasks have found no node, by reason."""
        tasks = list(filter(is_desired, self.view.tasks.find("service", service.id)))
        reasons = Counter(task.status.err for task in tasks if task.status.state == pb.TASK_STATE_PENDING)
        unplaced_tasks = self.unplaced[service.spec.name]
        unplaced_tasks += (
            pb.UnplacedTasks(tasks=number, reason=reason)
            for reason, number in reasons.most_common()
            if reason
        )
        if is_global(service.spec.mode) and not slots_of(service.spec, self.view.nodes) and not tasks:
            pipeline = Pipeline(self._task(service, (0, "")))
            for node in self.view.nodes:
                pipeline.passes(NodeInfo(node, ()))
                yield
            unplaced_tasks.append(pb.UnplacedTasks(reason=pipeline.explain()[0]))
