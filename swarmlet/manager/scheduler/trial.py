"""Finds the tasks of a plan that would get no node, by running the scheduler on a copy of the state.

Nothing is committed. It works in small steps, on any manager.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from itertools import count

from swarmlet.api import pb
from swarmlet.api.jobs import schedule_of
from swarmlet.api.modes import is_global
from swarmlet.api.taskstate import is_desired, is_terminal
from swarmlet.manager.reconcile import PLANNING_SECONDS_MAX
from swarmlet.manager.scheduler.filters import Pipeline
from swarmlet.manager.scheduler.node_set import NodeInfo
from swarmlet.manager.scheduler.scheduler import KEY, Scheduler
from swarmlet.manager.scheduler.volumes import INVENTORY_DELAY
from swarmlet.stack.tasks import Slot, slot_of, slots_of, task_changes
from swarmlet.store.tables import StoredObject, Tables, unwrap
from swarmlet.store.transaction import Transaction

TASKS_MAX = 10_000
"""New tasks in one trial; services beyond that get no answer."""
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
    trial = _Trial(request, now)
    clock = asyncio.get_running_loop().time
    paused_at = clock()
    for _ in trial.run(objects):
        if clock() - paused_at > PLANNING_SECONDS_MAX:
            await asyncio.sleep(0)
            paused_at = clock()
    return trial.unplaced


class _Trial:
    def __init__(self, request: pb.PreviewServicesRequest, now: datetime) -> None:
        self._request = request
        self._now = now
        self._view = Tables()
        self._scheduler = Scheduler()
        self._ids = (f"trial{number:06}" for number in count())
        self._tasks_left = TASKS_MAX
        self._predecessors: dict[str, str] = {}
        """By the id of a new task, that of the one that it replaces."""
        self.unplaced: dict[str, list[pb.UnplacedTasks]] = {}

    def run(self, objects: list[StoredObject]) -> Iterator[None]:
        yield from self._copy(objects)
        specs = self._request.specs
        # Scheduled jobs run later, beside all the rest.
        for is_scheduled in (False, True):
            services = []
            for spec in specs:
                if (schedule_of(spec.mode) is not None) == is_scheduled:
                    services.append(self._service(spec))
                    yield from self._change(services[-1])
            yield from self._schedule()
            for service in services:
                if service.spec.name in self.unplaced:
                    yield from self._report(service)

    def _copy(self, objects: list[StoredObject]) -> Iterator[None]:
        removed = set(self._request.removed_service_ids)
        names = {spec.name for spec in self._request.specs}
        for value in objects:
            # Ended tasks only matter to their own service: they tell where its volumes are.
            if not isinstance(value, pb.Task) or (
                value.service_id not in removed
                and (value.service_name in names or not is_terminal(value.status.state))
            ):
                self._view.table_for(value).put(value)
            yield
        for spec in self._request.networks:
            self._view.networks.put(pb.Network(id=spec.name, spec=spec))

    def _service(self, spec: pb.ServiceSpec) -> pb.Service:
        current = self._view.services.by_name(spec.name)
        service = pb.Service(id=next(self._ids) if current is None else current.id, spec=spec)
        service.spec_version.index = 1 if current is None else current.spec_version.index + 1
        return service

    def _change(self, service: pb.Service) -> Iterator[None]:
        """Stores the service, and gives it its new tasks as if all were updated at once."""
        view, spec = self._view, service.spec
        current = view.services.get(service.id)
        nodes = {node.id: node for node in view.nodes}
        tasks = view.tasks.find("service", service.id)
        changes = task_changes(None if current is None else current.spec, spec, tasks, nodes)
        if schedule_of(spec.mode) is not None:
            changes.removed, changes.created = list(filter(is_desired, tasks)), slots_of(spec, nodes.values())
        if (number := len(changes.created) + len(changes.replaced)) > self._tasks_left:
            return
        self._tasks_left -= number
        self.unplaced[spec.name] = []
        view.services.put(service)
        for task in changes.removed:
            self._end(task.id)
            yield
        for slot in changes.created:
            view.tasks.put(self._task(service, slot))
            yield
        for old in changes.replaced:
            task = self._task(service, slot_of(old))
            if old.status.state < pb.TASK_STATE_ASSIGNED:
                self._end(old.id)
            else:
                self._predecessors[task.id] = old.id
                task.desired_state = pb.TASK_STATE_READY
                if spec.update_config.order == pb.UPDATE_ORDER_STOP_FIRST:
                    task.takes_place_of = old.id
            view.tasks.put(task)
            yield

    def _task(self, service: pb.Service, slot: Slot) -> pb.Task:
        """Returns a task as the allocator hands it to the scheduler, but without addresses."""
        spec = service.spec
        task = pb.Task(
            id=next(self._ids),
            service_id=service.id,
            service_name=spec.name,
            service_labels=spec.labels,
            slot=slot[0],
            node_id=slot[1],
            spec=spec.task_template,
            spec_version=service.spec_version,
            endpoint=pb.Endpoint(spec=spec.endpoint_spec, ports=spec.endpoint_spec.ports),
            desired_state=pb.TASK_STATE_RUNNING,
            status=pb.TaskStatus(state=pb.TASK_STATE_PENDING),
        )
        task.created_at.FromDatetime(self._now - INVENTORY_DELAY)
        for attachment in spec.task_template.networks:
            if (network := self._view.networks.get(attachment.target)) is not None:
                task.networks_attachments.add(network=network)
        return task

    def _end(self, task_id: str) -> None:
        task = pb.Task()
        task.CopyFrom(self._view.tasks.get(task_id) or task)
        task.desired_state = task.status.state = pb.TASK_STATE_SHUTDOWN
        self._view.tasks.put(task)

    def _schedule(self) -> Iterator[None]:
        """Runs the scheduler in passes.

        A task that has a node ends its predecessor, which may make room for others.
        """
        view = self._view
        for _ in range(PASSES_MAX):
            for edit in self._scheduler.plan(view, KEY, self._now).gradual:
                if edit is not None:
                    transaction = Transaction(view, lambda: next(self._ids))
                    edit(transaction)
                    for value in (unwrap(change.object) for change in transaction.changes):
                        view.table_for(value).put(value)
                yield
            waiting = {task.id for task in view.tasks.find("state", pb.TASK_STATE_PENDING)}
            placed = [task_id for task_id in self._predecessors if task_id not in waiting]
            if not placed:
                return
            for task_id in placed:
                self._end(self._predecessors.pop(task_id))
                yield

    def _report(self, service: pb.Service) -> Iterator[None]:
        tasks = list(filter(is_desired, self._view.tasks.find("service", service.id)))
        reasons = Counter(t.status.err for t in tasks if t.status.state == pb.TASK_STATE_PENDING)
        found = self.unplaced[service.spec.name]
        found += (pb.UnplacedTasks(tasks=n, reason=reason) for reason, n in reasons.most_common() if reason)
        if is_global(service.spec.mode) and not slots_of(service.spec, self._view.nodes) and not tasks:
            pipeline = Pipeline(self._task(service, (0, "")))
            for node in self._view.nodes:
                pipeline.passes(NodeInfo(node, ()))
                yield
            found.append(pb.UnplacedTasks(reason=pipeline.explain()[0]))
