"""What the manual promises about tasks: where they run, how updates replace them, and what never runs twice.

Checked after every transaction, and at every start in an engine. The checker keeps its own copy of the state,
and imports nothing of the product but its messages.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from swarmlet.api import pb
from tests.sim.harness.checks import task_facts as facts
from tests.sim.harness.checks.task_facts import Slot, name_of, slot_of
from tests.sim.harness.world.engine import Engine

COMMIT_SECONDS_MAX = 1.0
"""How far apart what was planned together may be committed."""
STAND_IN_SECONDS = 30.0
"""How long a node is down before a task that must not run twice starts elsewhere."""
STOP_SECONDS = 60.0
"""How long a task is waited for, at least, that was told to stop."""


@dataclass
class _Replacement:
    """A task that an update has made for a slot in which another one served."""

    config: pb.UpdateConfig
    old_id: str
    has_waited: bool = False
    """Whether it has found no node at first. The update may then have gone on to other slots."""
    is_under_way: bool = False
    """Whether the old task was told to stop, or this one to start."""


class TaskChecker:
    def __init__(
        self,
        engines: Callable[[], Iterable[Engine]],
        now: Callable[[], float],
        violation: Callable[[str], None],
    ) -> None:
        self._engines = engines
        self._now = now
        self._violation = violation
        self.has_clock_jumped = False
        """The managers measure waits by their clocks, so after a jump no wait is promised."""
        self._nodes: dict[str, pb.Node] = {}
        self._services: dict[str, pb.Service] = {}
        self._on_node: defaultdict[str, dict[str, pb.Task]] = defaultdict(dict)
        self._in_slot: defaultdict[Slot, dict[str, pb.Task]] = defaultdict(dict)
        """Like `_on_node`, only of tasks that have not ended."""
        self._changed: list[tuple[pb.Task, pb.Task]] = []
        self._migrations: set[str] = set()
        self._ever_claimed: set[str] = set()
        self._overruled: set[str] = set()
        """The volumes whose claim has changed its node, or has ended."""
        self._replacements: defaultdict[str, dict[str, _Replacement]] = defaultdict(dict)
        """By service and task, until that task runs or ends."""
        self._outlived: set[str] = set()
        """The tasks that a successor has failed to replace."""
        self._may_start_first: set[str] = set()
        self._joined: set[str] = set()
        """The tasks beside which another has started because the user has chosen start-first."""
        self._node_changed_at: dict[str, float] = {}
        self._let_run_at: dict[str, float] = {}
        self._unwanted_at: dict[str, float] = {}
        self._lost_at: dict[str, float] = {}
        """By task: when its node went down."""

    def begin_with(self, objects: Iterable[object]) -> None:
        """Takes the state of a restored backup, unchecked."""
        for value in objects:
            self.hear(None, value)
        self._changed.clear()

    def hear(self, old: object, new: object) -> None:
        """Notes one change of a transaction."""
        match old, new:
            case _, pb.Task() as task:
                self._note_task(old if isinstance(old, pb.Task) else pb.Task(), task)
            case pb.Task() as task, None:
                self._forget(task)
            case _, pb.Node() as node:
                self._note_node(node)
            case pb.Node() as node, None:
                del self._nodes[node.id]
            case _, pb.Service() as service:
                self._services[service.id] = service
                if _config(service).order == pb.UPDATE_ORDER_START_FIRST:
                    self._may_start_first.add(service.id)
            case pb.Service() as service, None:
                del self._services[service.id]
            case None, pb.VolumeClaim() as claim:
                self._ever_claimed.add(claim.spec.name)
            case pb.VolumeClaim() as claim, _ if (
                not isinstance(new, pb.VolumeClaim) or new.spec != claim.spec
            ):
                self._overruled.add(claim.spec.name)

    def committed(self, transaction: pb.Transaction) -> None:
        """Checks the state after all changes of a transaction."""
        for revision in transaction.revisions:
            if revision.deployment.key:
                note = self._migrations.add if revision.deployment.must_complete else self._migrations.discard
                note(revision.service_id)
        changed, self._changed = self._changed, []
        for old, new in changed:
            self._note_replacement(old, new)
        for old, new in changed:
            service, node = self._services.get(new.service_id), self._nodes.get(new.node_id)
            if service is None:
                continue
            if node is not None and _counts(new) and not _counts(old):
                self.check_node_has_room(node, new)
                self.check_replicas_per_node(service, new)
            if node is not None and _counts(new) and old.desired_state == pb.TASK_STATE_SHUTDOWN:
                self.check_returning_task_may_stay(service, node, new)
            self.check_update(service, old, new)

    def task_started(self, engine: Engine, task: pb.Task) -> None:
        if engine.host not in self._nodes or task.one_off:
            return
        self.check_beside_local_tasks(engine, task)
        if self._must_not_run_twice(task):
            for other in (running for engine in self._engines() for running in _running(engine)):
                if other.id != task.id and not other.one_off and slot_of(other) == slot_of(task):
                    self.check_may_run_beside(task, other)

    # ---- where tasks run

    def check_beside_local_tasks(self, engine: Engine, task: pb.Task) -> None:
        """A task that starts has room on its node, and is the only writer of its data there."""
        beside = [other for other in _running(engine) if other.id != task.id]
        node = self._nodes.get(engine.host)
        for what in facts.shortages(node, [task, *beside]) if node is not None else ():
            self._violation(f"{name_of(task)} has started on {engine.host}, which lacks {what} for it")
        self.check_one_writer(task, beside)

    def check_node_has_room(self, node: pb.Node, task: pb.Task) -> None:
        """A task has its reservations and host ports from when it is let run until it has ended."""
        tasks = [other for other in self._on_node[node.id].values() if other.id in self._let_run_at]
        for what in facts.shortages(node, tasks):
            self._violation(f"{name_of(task)} is to run on {node.id}, which lacks {what} for it")

    def check_replicas_per_node(self, service: pb.Service, task: pb.Task) -> None:
        """As in Docker, a task that is being stopped does not count, and a lower limit stops none."""
        limits = [spec.placement.max_replicas for spec in (task.spec, service.spec.task_template)]
        tasks = self._on_node[task.node_id].values()
        count = sum(
            other.service_id == service.id and _counts(other) and not other.one_off for other in tasks
        )
        if all(limits) and count > max(limits):
            self._violation(
                f"{task.node_id} has more replicas than its limit ({count} of {service.spec.name}, "
                f"with {name_of(task)})"
            )

    def check_returning_task_may_stay(self, service: pb.Service, node: pb.Node, task: pb.Task) -> None:
        specs = (task.spec, service.spec.task_template)
        if not any(self._may_stay(node, spec) for spec in specs) and not self._has_just_changed(node.id):
            self._violation(f"{name_of(task)} has returned to {node.id}, which is not fit for it")

    # ---- updates

    def check_update(self, service: pb.Service, old: pb.Task, new: pb.Task) -> None:
        """No more slots change at once than the parallelism allows, and start-first stops nothing first."""
        replacements = self._replacements[service.id]
        for task_id, replacement in replacements.items():
            is_started = (
                task_id == new.id and _counts(new) and not _counts(old) and not replacement.has_waited
            )
            is_stopped = replacement.old_id == new.id and self._is_stopped_by_update(service, old, new)
            if not (is_started or is_stopped):
                continue
            successor = self._in_slot[slot_of(new)][task_id]
            starts_first = replacement.config.order == pb.UPDATE_ORDER_START_FIRST
            if is_stopped and starts_first and _can_run_together(old, successor) and self._fits_twice(old):
                self._violation(f"{name_of(old)} is stopped before its successor runs, despite start-first")
            # As in Docker, an update that goes on after a failure does not wait for that slot's restarts.
            replacement.is_under_way = not (starts_first and replacement.old_id in self._outlived)
            count = sum(other.is_under_way for other in replacements.values())
            limits = [other.config.parallelism for other in replacements.values()]
            if all(limits) and count > max(limits):
                self._violation(f"an update changes more slots at once than it may ({count} of {new.name})")

    def _fits_twice(self, task: pb.Task) -> bool:
        found = ((engine, engine.task(task.id)) for engine in self._engines())
        return all(2 * run.behaviour.memory_bytes <= engine.memory_bytes for engine, run in found if run)

    def _is_stopped_by_update(self, service: pb.Service, old: pb.Task, new: pb.Task) -> bool:
        is_stopped = facts.is_serving(old) and new.desired_state == pb.TASK_STATE_SHUTDOWN
        return is_stopped and self._is_well_placed(service, old)

    def _note_replacement(self, old: pb.Task, new: pb.Task) -> None:
        service, replacements = self._services.get(new.service_id), self._replacements[new.service_id]
        if new.status.state > pb.TASK_STATE_RUNNING and facts.is_wanted(old):
            others = self._in_slot[slot_of(new)].values()
            self._outlived.update(other.id for other in others if _revision(other) != _revision(new))
        if not facts.is_wanted(new) or new.status.state == pb.TASK_STATE_RUNNING:
            replacements.pop(new.id, None)
        elif new.id in replacements:
            replacements[new.id].has_waited |= bool(new.status.err)
        elif service is not None and not (old.id or new.one_off or new.HasField("job_iteration")):
            for other in self._in_slot[slot_of(new)].values():
                is_outdated = not other.one_off and _revision(other) != _revision(new)
                has_served = facts.is_serving(other) and not other.status.not_ready.is_starting
                if is_outdated and has_served and self._is_well_placed(service, other):
                    replacements[new.id] = _Replacement(_config(service), other.id)

    # ---- what never runs twice

    def check_one_writer(self, task: pb.Task, beside: Iterable[pb.Task]) -> None:
        """Two tasks of a slot never write to one volume, nor do two of a single writer.

        A release that adds replicas ends a single writer, even if they get its last good revision.
        """
        spec = (self._services.get(task.service_id) or pb.Service()).spec
        is_shared = spec.mode.replicated.replicas > 1 and not spec.task_template.placement.single_writer
        for other in beside:
            is_single = task.spec.placement.single_writer and not is_shared
            is_single &= other.service_name == task.service_name
            is_excluded = not other.one_off and (is_single or slot_of(other) == slot_of(task))
            if is_excluded and facts.written_volumes(task) & facts.written_volumes(other):
                self._violation(f"a volume has two writers ({name_of(task)}, {name_of(other)})")
            if slot_of(other) == slot_of(task) and facts.database_paths(task) & facts.database_paths(other):
                self._violation(f"a database is opened twice ({name_of(task)}, {name_of(other)})")

    def check_may_restart_in_place(self, task: pb.Task) -> None:
        """Neither work that is to run once nor an unpinned single writer is ever restarted in place."""
        is_once = task.spec.restart_policy.condition == pb.RESTART_CONDITION_NONE
        is_migration = task.service_id in self._migrations and (
            task.spec.restart_policy.condition != pb.RESTART_CONDITION_ANY
        )
        if task.one_off or task.HasField("job_iteration") or is_once or is_migration:
            self._violation(f"{name_of(task)} was restarted in place, although it is to run once")
        volumes = facts.written_volumes(task)
        if task.slot and task.spec.placement.single_writer and volumes and not volumes & self._ever_claimed:
            self._violation(f"{name_of(task)} was restarted in place, although it is an unpinned writer")

    def check_may_run_beside(self, task: pb.Task, other: pb.Task) -> None:
        """Checks that `task` may start while `other`, a task of the same slot, still runs."""
        volumes = facts.written_volumes(task) & facts.written_volumes(other)
        is_job = task.HasField("job_iteration")
        if other.node_id not in self._nodes or volumes & self._overruled or self.has_clock_jumped:
            return
        if task.job_iteration != other.job_iteration:
            return
        names = f"({name_of(task)} on {task.node_id}, {name_of(other)} on {other.node_id})"
        if is_job and other.spec.restart_policy.condition == pb.RESTART_CONDITION_NONE:
            self._violation(f"a job that is never restarted runs twice {names}")
            return
        if volumes and task.spec.placement.pin_volumes and other.spec.placement.pin_volumes:
            self._violation(f"a pinned volume has two writers {names}")
            return
        let_run_at = self._let_run_at.get(task.id, self._now()) + COMMIT_SECONDS_MAX
        lost_at = self._lost_at.get(other.id, let_run_at)
        unwanted_at = self._unwanted_at.get(other.id, let_run_at)
        if let_run_at - lost_at >= STAND_IN_SECONDS or let_run_at - unwanted_at >= STOP_SECONDS:
            return
        was_lost = other.id in self._lost_at and lost_at <= let_run_at - COMMIT_SECONDS_MAX
        if not was_lost and task.service_id in self._may_start_first:
            self._joined.add(other.id)
        if other.id in self._joined:
            return
        self._violation(f"{self._must_not_run_twice(task)} runs twice too soon {names}")

    def _must_not_run_twice(self, task: pb.Task) -> str:
        """Says what the task is if its stand-in has to wait; else empty."""
        placement = task.spec.placement
        if task.HasField("job_iteration"):
            return "a job"
        if task.service_id in self._migrations:
            return "a migration"
        if task.slot and facts.has_slot_in_hostname(task.spec):
            return "a replica with an identity"
        is_unpinned = placement.HasField("pin_volumes") and not placement.pin_volumes
        has_data = facts.written_volumes(task) and not (is_unpinned or placement.sticky_volumes)
        return "a replica with data" if has_data else ""

    # ---- the state

    def _note_task(self, old: pb.Task, new: pb.Task) -> None:
        self._forget(new)
        self._changed.append((old, new))
        if new.status.state <= pb.TASK_STATE_RUNNING:
            self._in_slot[slot_of(new)][new.id] = new
        if facts.has_node(new):
            self._on_node[new.node_id][new.id] = new
        if _counts(new) and not _counts(old):
            self._let_run_at[new.id] = self._now()
            self._unwanted_at.pop(new.id, None)
            self._lost_at.pop(new.id, None)
        if not facts.is_wanted(new):
            self._unwanted_at.setdefault(new.id, self._now())
        node = self._nodes.get(new.node_id)
        if node is not None and node.status.state == pb.NODE_STATE_DOWN:
            self._lost_at.setdefault(new.id, self._now())

    def _forget(self, task: pb.Task) -> None:
        self._on_node[task.node_id].pop(task.id, None)
        self._in_slot[slot_of(task)].pop(task.id, None)

    def _note_node(self, node: pb.Node) -> None:
        before = self._nodes.get(node.id, pb.Node())
        self._nodes[node.id] = node
        if (before.spec, before.status.state) != (node.spec, node.status.state):
            self._node_changed_at[node.id] = self._now()
        for task in self._on_node[node.id].values():
            if not task.slot and node.spec.availability == pb.NODE_AVAILABILITY_PAUSE:
                # A paused node takes no part in the update of a global service.
                self._replacements[task.service_id].pop(task.id, None)
            if node.status.state == pb.NODE_STATE_DOWN:
                self._lost_at.setdefault(task.id, self._now())
            elif facts.is_wanted(task):
                self._lost_at.pop(task.id, None)

    def _is_well_placed(self, service: pb.Service, task: pb.Task) -> bool:
        """Whether nothing about the task's node is a reason to replace it."""
        node = self._nodes.get(task.node_id)
        specs = (task.spec, service.spec.task_template)
        return (
            node is not None
            and node.status.state == pb.NODE_STATE_READY
            and not node.description.departure.is_shutdown
            and not self._has_just_changed(node.id)
            and all(self._may_stay(node, spec) for spec in specs)
        )

    def _may_stay(self, node: pb.Node, spec: pb.TaskSpec) -> bool:
        if node.spec.availability == pb.NODE_AVAILABILITY_ACTIVE:
            return facts.meets(node, spec.placement.constraints)
        return node.spec.availability == pb.NODE_AVAILABILITY_PAUSE

    def _has_just_changed(self, node_id: str) -> bool:
        return self._now() - self._node_changed_at.get(node_id, 0.0) <= COMMIT_SECONDS_MAX


def _counts(task: pb.Task) -> bool:
    """Whether the task has a node, and is to run there now."""
    return facts.has_node(task) and facts.is_let_run(task)


def _running(engine: Engine) -> list[pb.Task]:
    return [engine.known[task_id] for task_id in engine.running_task_ids()]


def _config(service: pb.Service) -> pb.UpdateConfig:
    is_rollback = service.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED
    field = "rollback_config" if is_rollback else "update_config"
    return getattr(service.spec, field) if service.spec.HasField(field) else pb.UpdateConfig(parallelism=1)


def _revision(task: pb.Task) -> object:
    return task.spec.container_spec, task.spec.force_update


def _can_run_together(old: pb.Task, new: pb.Task) -> bool:
    """Whether nothing that the manual names keeps a task from starting beside its predecessor."""
    if new.status.state == pb.TASK_STATE_NEW:
        # Its networks may have no address for both.
        return False
    if facts.database_paths(new) or (new.spec.placement.single_writer and new.spec.container_spec.mounts):
        return False
    if new.node_id != old.node_id:
        return True
    reserved = new.spec.resources.reservations
    needs_room = reserved.nano_cpus or reserved.memory_bytes or new.spec.placement.max_replicas
    return not (needs_room or facts.host_ports(new) or new.spec.container_spec.mounts or old.unnamed_volumes)
