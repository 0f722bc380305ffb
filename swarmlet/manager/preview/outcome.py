"""Makes a change on a scratch copy of the swarm's state, and lets the real scheduler place the new tasks.

Only services that may have data take part, with the tasks that can decide where theirs go. So the cost
depends on the change, and hardly on the size of the swarm.
"""

from collections.abc import Generator, Iterator, Set
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.modes import is_global, is_job
from swarmlet.api.taskstate import is_desired, is_desired_up, is_occupying, is_running
from swarmlet.control.validation.import_guard import saved_import_guard
from swarmlet.manager.orchestrator.tasks import NodeFit, node_fit_of
from swarmlet.manager.preview.change import ProposedChange, is_stopped
from swarmlet.manager.preview.slots import SlotData, slots_with_data
from swarmlet.manager.scheduler.trial import Trial
from swarmlet.manager.volumes.claims import VolumeClaims
from swarmlet.placement.fit import model_task
from swarmlet.rules.data.project_files import writable_copies
from swarmlet.rules.data.storage import all_unnamed, claimable_names, written_paths
from swarmlet.rules.data.writers import rollout_configs
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.nodes.departure import takes_tasks
from swarmlet.rules.tasks.slot_tasks import slot_of
from swarmlet.rules.tasks.task_changes import Slot, task_changes
from swarmlet.store.tables import StoredObject, Tables
from swarmlet.store.volumes import awaited_claims, ignores_claims

SLOTS_MAX = 500
"""Of one replicated service in a trial, besides one on each further node. Its other replicas are alike."""


@dataclass
class Outcome:
    """The result of a simulated change for one service."""

    former: pb.Service | None
    """Whose data it is meant to have: the service as it is, or the one whose place it takes."""
    spec: pb.ServiceSpec
    """After the change. A service that is removed keeps its own."""
    is_removed: bool = False
    slots: list[SlotData] = field(default_factory=list)
    """Those of `former`."""
    successor_ids: dict[Slot, str] = field(default_factory=dict)
    """The next task of each slot that gets one. For a stopped or removed service, when it runs again."""
    left_out: set[int] = field(default_factory=set)
    """The numbers of the slots that take no part, beyond SLOTS_MAX."""
    ended: set[Slot] = field(default_factory=set)
    """The slots whose task has to stop, whether or not its successor finds a node."""

    @property
    def is_idle(self) -> bool:
        """Whether the service has no tasks after the change, but may get some later."""
        return self.is_removed or is_stopped(self.spec)


class LossTrial(Trial):
    """Simulates a change. `before` is the present state; `view` becomes the state after the change."""

    def __init__(self, change: ProposedChange, now: datetime) -> None:
        """Captures the state that the simulation needs. Stored objects are immutable, so it stays valid."""
        super().__init__(now)
        self.change = change
        self.before = Tables()
        self.outcomes: list[Outcome] = []
        self.held: set[str] = set()
        """The names of the tasks that a disruption budget keeps on their node. `DrainBudgets` fills it."""
        view = change.view
        self._affected = [
            (outcome, view.tasks.find("service", outcome.former.id) if outcome.former else [])
            for outcome in _affected(change)
        ]
        is_needed = bool(self._affected or change.removed_nodes)
        tables = (view.clusters, view.nodes, view.networks, view.volume_claims)
        self._objects: list[StoredObject] = [value for table in tables if is_needed for value in table]
        self._services = list(view.services) if is_needed else []
        self._tasks = list(view.tasks) if is_needed else []
        self._owners = {name for name, _ in view.volume_claims.index_keys("owner")} if is_needed else set()

    def run(self) -> Iterator[None]:
        """Fills `outcomes`: first with the data that each slot has now, then with each slot's next task."""
        for outcome, tasks in self._affected:
            # A budget keeps the tasks running that find no other node.
            has_budget = outcome.spec.HasField("disruption_budget")
            if (yield from _may_have_data(outcome, tasks, self._owners)) or has_budget:
                self.outcomes.append(outcome)
                yield from self._leave_out(outcome, tasks)
        if self.outcomes or self.change.removed_nodes:
            yield from self._copy_state()
        for outcome in self.outcomes:
            for slot in slots_with_data(self.before, outcome.former) if outcome.former else ():
                outcome.slots.append(slot)
                yield
        # A job runs wherever there is room, and a new run says nothing about the last one's node.
        lasting = [outcome for outcome in self.outcomes if not is_job(outcome.spec.mode)]
        if not lasting:
            return
        services = [self.put_service(outcome.spec) for outcome in lasting]
        # A change that turns pinning on makes claims where the tasks run now, before it replaces any.
        yield from self.reconcile(VolumeClaims(), [("service", service.id) for service in services])
        yield from self._remove_and_change()
        for outcome, service in zip(lasting, services, strict=True):
            if not outcome.is_idle:
                yield from self._replace_tasks(outcome, service)
        yield from self._schedule_worst_case()
        # Afterwards, so that they take no room from tasks that start now.
        for outcome in lasting:
            if outcome.is_idle:
                yield from self._start_later(outcome)
        yield from self._schedule_worst_case()
        if self._bring_nodes_back():
            yield from self._schedule_worst_case()

    def successor(self, outcome: Outcome, slot: Slot) -> pb.Task | None:
        return self.view.tasks.get(outcome.successor_ids.get(slot, ""))

    def _leave_out(self, outcome: Outcome, tasks: list[pb.Task]) -> Iterator[None]:
        """Excludes a service's slots beyond SLOTS_MAX. Keeps changed nodes' first, and one per node."""
        if len(tasks) <= SLOTS_MAX:
            return
        changed = self.change.nodes.keys() | self.change.removed_nodes.keys()
        replicas = [task for task in tasks if task.slot and is_desired_up(task)]
        yield
        replicas.sort(key=lambda task: task.node_id not in changed)
        slots: set[int] = set()
        nodes: set[str] = set()
        for task in replicas:
            if len(slots) < SLOTS_MAX or task.node_id not in nodes:
                slots.add(task.slot)
                nodes.add(task.node_id)
            yield
        outcome.left_out = {task.slot for task in replicas} - slots

    def _copy_state(self) -> Iterator[None]:
        """Fills `before` and `view` with as little of the swarm's state as can decide a placement.

        That is the tasks of the services in the trial, and other tasks that share a volume or path with them.
        Of all further tasks, only the room that they take matters, and only if a new task needs room too.
        """
        for value in self._objects:
            self._add(value)
            yield
        left_out = {
            outcome.former.id: outcome.left_out for outcome in self.outcomes if outcome.former is not None
        }
        models = [model_task(pb.Service(spec=outcome.spec), (1, "")) for outcome in self.outcomes]
        names = {name for task in models for name in claimable_names(task)}
        needs_room = any(map(_takes_room, models))

        def competes_for_room(task: pb.Task) -> bool:
            return needs_room and is_occupying(task) and _takes_room(task)

        for task in self._tasks:
            if task.service_id in left_out:
                if task.slot not in left_out[task.service_id]:
                    self._add(task)
                    names.update(claimable_names(task))
                elif competes_for_room(task):
                    self.view.tasks.put(_room_of(task))
            yield
        for task in self._tasks:
            if task.service_id not in left_out and (is_occupying(task) or is_desired(task)):
                if not names.isdisjoint(claimable_names(task)):
                    self._add(task)
                elif competes_for_room(task):
                    self.view.tasks.put(_room_of(task))
            yield
        for service in self._services:
            has_tasks = self.before.tasks.count("service", service.id) or service.id in left_out
            # `removed_nodes.unused_volumes` needs every service that names a volume.
            has_mounts = self.change.removed_nodes and service.spec.task_template.container_spec.mounts
            if has_tasks or has_mounts or self.before.tasks.count("one_off", service.id):
                self._add(service)
            yield

    def _add(self, value: StoredObject) -> None:
        """Copies a stored object into both `before` and `view`."""
        self.before.table_for(value).put(value)
        if isinstance(value, pb.Task) and value.may_return:
            # What counts is where its stand-in goes once the wait for the silent node is over.
            value = deepcopy(value)
            value.may_return = False
        self.view.table_for(value).put(value)

    def _remove_and_change(self) -> Iterator[None]:
        """Applies the change's removals of services and nodes, and its new node specs, to `view`."""
        for service in self.change.removed.values():
            self.view.services.remove(service.id)
            yield from self._forget_tasks(service.id)
        for node_id in self.change.removed_nodes:
            self.view.nodes.remove(node_id)
        for node in self.change.nodes.values():
            changed = deepcopy(self.before.nodes.get(node.id) or node)
            changed.spec.CopyFrom(node.spec)
            self.view.nodes.put(changed)

    def _forget_tasks(self, service_id: str) -> Iterator[None]:
        """Removes the service's tasks from `view`: the swarm keeps no history of a slot that is gone."""
        for task in self.view.tasks_of(service_id):
            self.view.tasks.remove(task.id)
            yield

    def _replace_tasks(self, outcome: Outcome, service: pb.Service) -> Iterator[None]:
        """Ends, creates and replaces the service's tasks as the orchestrator would, but all at once."""
        view = self.view
        change = self.change
        spec = outcome.spec
        current = self.before.services.by_name(spec.name)
        if current is not None and is_stopped(current.spec):
            yield from self._forget_tasks(service.id)
        nodes = {node.id: node for node in view.nodes}
        tasks = view.tasks.find("service", service.id)
        tried = deepcopy(spec)
        if outcome.left_out:
            replicas = spec.mode.replicated.replicas
            tried.mode.replicated.replicas = max(replicas - len(outcome.left_out), min(replicas, SLOTS_MAX))
        changes = task_changes(None if current is None else current.spec, tried, tasks, nodes)
        rollout = spec.rollback_config if change.request.is_rollback else spec.update_config
        misfits = {task.id for task in changes.replaced}
        outdated = misfits if spec.name in change.specs else set()
        for task in changes.removed:
            self.end_task(task.id)
            outcome.ended.add(slot_of(task))
            yield
        for slot in changes.created if is_global(spec.mode) else changes.created[:SLOTS_MAX]:
            outcome.successor_ids[slot] = self.add_task(service, slot)
            yield
        for task in (*changes.kept, *changes.replaced):
            slot = slot_of(task)
            is_on_changed_node = task.node_id in change.nodes or task.node_id in change.removed_nodes
            if task.id in outdated or (spec.name in change.specs and self._is_led_away(task)):
                outcome.successor_ids[slot] = self.replace_task(service, task, rollout.order)
            elif is_desired_up(task) and task.status.state < pb.TASK_STATE_ASSIGNED:
                # The change may give a node to a task that has been waiting for one.
                outcome.successor_ids[slot] = task.id
            elif is_on_changed_node and is_desired_up(task) and self._has_to_leave(task, misfits):
                self.end_task(task.id)
                outcome.ended.add(slot)
                outcome.successor_ids[slot] = self.add_task(service, slot)
            yield

    def _is_led_away(self, task: pb.Task) -> bool:
        """Whether the change binds the task's slot to another node, as a new limit per node can.

        That replaces no task. But the slot leaves its data at its next restart, which nobody previews.
        """
        if not is_running(task) or awaited_claims(self.before, task, task.node_id):
            return False
        return bool(awaited_claims(self.view, task, task.node_id))

    def _has_to_leave(self, task: pb.Task, misfits: set[str]) -> bool:
        service = self.view.services.get(task.service_id)
        return node_fit_of(task, service, self.view.nodes.get) is not NodeFit.FITS or task.id in misfits

    def _start_later(self, outcome: Outcome) -> Iterator[None]:
        """Gives a stopped or removed service the tasks with which it would start again."""
        slots = [filled.slot for filled in outcome.slots if filled.data]
        spec = deepcopy(outcome.spec)
        if is_stopped(spec):
            spec.mode.replicated.replicas = max(len(outcome.slots), 1)
        service = self.put_service(spec)
        yield from self._forget_tasks(service.id)
        for slot in slots:
            outcome.successor_ids[slot] = self.add_task(service, slot)
            yield

    def _schedule_worst_case(self) -> Iterator[None]:
        """Runs the scheduler so that a task meets its data only if something leads it there.

        Among equal nodes, the scheduler chooses by their load, which will be another when the task starts.
        So the nodes with a service's data are made the last choice for it.
        """
        yield from self.node_set.refresh(self.view)
        for outcome in self.outcomes:
            service = self.view.services.by_name(outcome.spec.name)
            for node_id in {data.node_id for slot in outcome.slots for data in slot.data}:
                if service is not None and node_id in self.node_set.accounts:
                    self.node_set.accounts[node_id].avoided_by.add(service.id)
            yield
        yield from self.schedule()

    def _bring_nodes_back(self) -> bool:
        """Makes unavailable nodes available if a new task with data is pending. Returns whether it did.

        A task that only waits because they are down, paused or drained leaves its data when one returns.
        """
        data_node_ids: set[str] = set()
        for outcome in self.outcomes:
            for slot in outcome.slots:
                task = self.successor(outcome, slot.slot)
                if task is None or task.status.state != pb.TASK_STATE_PENDING:
                    continue
                if self.before.tasks.get(task.id) is None:
                    data_node_ids.update(data.node_id for data in slot.data)
        # The nodes with the data stay unavailable: the danger is that another node returns first.
        unchanged = (node for node in self.view.nodes if node.id not in self.change.nodes)
        unavailable = [node for node in unchanged if node.id not in data_node_ids and not takes_tasks(node)]
        if not data_node_ids or not unavailable:
            return False
        for task in self.view.tasks.find("state", pb.TASK_STATE_PENDING):
            if self.before.tasks.get(task.id) is not None:
                # Those nodes would take it without this change too.
                self.end_task(task.id)
        for node in map(deepcopy, unavailable):
            node.status.state = pb.NODE_STATE_READY
            node.spec.availability = pb.NODE_AVAILABILITY_ACTIVE
            node.description.ClearField("departure")
            self.view.nodes.put(node)
        return True


def _affected(change: ProposedChange) -> Iterator[Outcome]:
    """Yields each service whose tasks the change may replace, start or end."""
    view = change.view
    for spec in change.specs.values():
        current = view.services.by_name(spec.name)
        if current is None:
            yield Outcome(change.renamed.get(spec.name) or _removed_namesake(view, spec), spec)
        elif _may_affect_data(current.spec, spec):
            yield Outcome(current, spec)
    succeeded = {service.id for service in change.renamed.values()}
    for service in change.removed.values():
        if service.id not in succeeded:
            yield Outcome(service, service.spec, is_removed=True)
    node_ids = (*change.nodes, *change.removed_nodes)
    if not node_ids:
        return
    # A changed node may lose its tasks, or take pending ones. A removed node may have the data of any
    # service, also of one that has no task there now.
    tasks = [task for node_id in node_ids for task in view.tasks.find("node", node_id)]
    touched = {task.service_id for task in (*tasks, *view.tasks.find("state", pb.TASK_STATE_PENDING))}
    for service in view.services:
        spec = service.spec
        if spec.name not in change.specs and spec.name not in change.removed:
            is_touched = service.id in touched and not is_stopped(spec)
            if is_touched or change.removed_nodes or _gains_or_loses_node(change, spec):
                yield Outcome(service, spec)


def _may_affect_data(current: pb.ServiceSpec, spec: pb.ServiceSpec) -> bool:
    old = current.task_template
    new = spec.task_template
    if rollout_configs(current) != rollout_configs(spec):
        return True
    if is_stopped(current) and is_stopped(spec):
        # The rest is looked at when it is started.
        return old.placement != new.placement or old.container_spec.mounts != new.container_spec.mounts
    fields = ("task_template", "mode", "endpoint_spec")
    return any(getattr(current, name) != getattr(spec, name) for name in fields)


def _gains_or_loses_node(change: ProposedChange, spec: pb.ServiceSpec) -> bool:
    """Whether a change of nodes may alter where the service's constraints let it run."""
    constraints = spec.task_template.placement.constraints
    if not constraints:
        return False
    for node_id, changed in change.nodes.items():
        present = change.view.nodes.get(node_id) or changed
        if is_global(spec.mode) or node_matches(constraints, changed) != node_matches(constraints, present):
            return True
    return False


def _removed_namesake(view: Tables, spec: pb.ServiceSpec) -> pb.Service | None:
    """An imported service of this name that was removed, as if it had only been stopped."""
    saved = saved_import_guard(view.cluster() or pb.Cluster(), spec.name)
    if saved is None:
        return None
    saved.mode.replicated.replicas = 0
    return pb.Service(id=spec.name, spec=saved, spec_version=pb.Version(index=2))


def _may_have_data(outcome: Outcome, tasks: list[pb.Task], owners: Set[str]) -> Generator[None, None, bool]:
    """Whether the service may have data. This cheap check spares most services the trial.

    `owners` are the services that have claimed anonymous volumes.
    """
    yield
    former_service = outcome.former
    if written_paths(pb.Task(spec=outcome.spec.task_template)):
        # Even a new service may become the second writer of a path.
        return True
    if former_service is None or all(
        ignores_claims(s.task_template.placement) for s in (former_service.spec, outcome.spec)
    ):
        return False
    model = model_task(former_service, (1, ""))
    if (
        claimable_names(model)
        or writable_copies(model.spec.container_spec)
        or former_service.spec.name in owners
    ):
        return True
    # The spec names no data. But an image may declare volumes, and an earlier spec may have had some.
    for task in tasks:
        is_older = task.spec_version.index != former_service.spec_version.index
        if all_unnamed(task) or (is_older and claimable_names(task)):
            return True
        yield
    return False


def _room_of(task: pb.Task) -> pb.Task:
    """Returns a minimal copy of the task that takes the same resources and ports on the same node."""
    return pb.Task(
        id=task.id,
        node_id=task.node_id,
        desired_state=task.desired_state,
        status=pb.TaskStatus(state=task.status.state),
        spec=pb.TaskSpec(resources=task.spec.resources),
        endpoint=pb.Endpoint(ports=task.endpoint.ports),
        assigned_generic_resources=task.assigned_generic_resources,
    )


def _takes_room(task: pb.Task) -> bool:
    """Whether the task reserves resources or ports on its node."""
    has_host_port = any(port.publish_mode == pb.PUBLISH_MODE_HOST for port in task.endpoint.ports)
    return has_host_port or bool(task.spec.resources.reservations.ByteSize())
