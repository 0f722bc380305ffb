"""The context in which a service is planned: the service, and the tasks of each slot by role."""

from collections.abc import Sequence
from datetime import datetime, timedelta
from functools import cached_property

from swarmlet.api import pb
from swarmlet.api.defaults import UPDATE_MONITOR_NS, monitor_ns_of
from swarmlet.api.modes import is_global
from swarmlet.api.taskstate import (
    has_served,
    is_periodic,
    is_running,
    is_terminal,
    ready_since,
)
from swarmlet.api.updatestate import PAUSED, UPDATING, is_rolling_back
from swarmlet.manager.orchestrator.actions import Wait
from swarmlet.manager.orchestrator.budget import Budget
from swarmlet.manager.orchestrator.dependencies import (
    HasReported,
    assume_reported,
    is_overdue,
    missing_services,
)
from swarmlet.manager.orchestrator.last_good import fallback_revision
from swarmlet.manager.orchestrator.tasks import (
    EarlierRevision,
    NodeFit,
    awaits_turn,
    is_drained,
    is_over,
    node_fit_of,
    time_of,
)
from swarmlet.placement.overlap import Act, why_no_overlap
from swarmlet.rules.rollouts.records import newest_rollout
from swarmlet.rules.services.revision import Revision, is_held_back
from swarmlet.rules.services.spec_changes import update_config_of
from swarmlet.rules.services.updates import last_good_spec
from swarmlet.rules.tasks.placement_rules import PlacementRules
from swarmlet.rules.tasks.restart_policy import timedelta_from_ns
from swarmlet.rules.tasks.service_kind import has_stayed_up, is_early_exit
from swarmlet.rules.tasks.slot_tasks import Age, Predicate, SlotTasks, age_order, is_done, slot_of
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.tables import Tables, data_of

SETTLE = timedelta(seconds=2)
"""The minimum time that a new task runs before its predecessor is stopped.

A misconfigured task, as with a wrong argument or a missing variable, exits within a second or two.
"""
REPORT_POLL = timedelta(seconds=0.5)
"""How often to poll whether a node has reported to the leader. No change in the store signals a report."""
HEARTBEAT_POLL_MIN = timedelta(milliseconds=20)
"""The first pause of that poll after a heartbeat was requested. It doubles from there."""


class PlanContext:
    """The state that all slots of one service share during one plan.

    The timestamps of `service`, and of the tasks from `sort_slot`, are corrected for clock steps, so they can
    be compared with `now`.
    """

    def __init__(
        self, view: Tables, service: pb.Service, now: datetime, has_reported: HasReported = assume_reported
    ) -> None:
        self.view = view
        self.clock = ClockSteps(view)
        self.service = self.clock.service(service)
        self.rollout = newest_rollout(service)
        self.now = now
        self._has_reported = has_reported
        self._nodes: dict[str, pb.Node | None] = {}
        self.revision = Revision(service, view.nodes.get)
        self.placement = PlacementRules(service, view.nodes.get)
        self.is_global = is_global(service.spec.mode)
        self.is_updating = service.update_status.state in UPDATING
        self.is_paused = service.update_status.state in PAUSED
        self.is_held_back = is_held_back(service)
        self.is_rolling = self.is_updating and not self.is_held_back
        """Whether the update will replace every outdated task."""
        first_batch = service.update_status.first_batch if self.is_updating else pb.FIRST_BATCH_NOT_REQUIRED
        self.awaits_first_batch = first_batch == pb.FIRST_BATCH_AWAITED
        self.overlap_min = timedelta(0) if first_batch == pb.FIRST_BATCH_PASSED else SETTLE
        """The least time that a new task runs beside the old one."""
        self.kind = "rollback" if is_rolling_back(service) else "update"
        self.update_config = update_config_of(service.spec, f"{self.kind}_config")
        self.is_paced = self.awaits_first_batch or bool(first_batch and self.update_config.delay_ns)
        """Whether slots of the last good revision wait for their turn, even if they do not serve."""
        self.monitor = timedelta_from_ns(monitor_ns_of(self.update_config))
        """For how long after its start a task's failure counts as a failure of the update."""
        self.budget = Budget(view, service, now)

    def node(self, node_id: str) -> pb.Node | None:
        """Returns the node as this plan first saw it, so that edits see the state that led to them."""
        if node_id not in self._nodes:
            self._nodes[node_id] = self.view.nodes.get(node_id)
        return self._nodes[node_id]

    def owns(self, task: pb.Task) -> bool:
        """Whether the task names the service's newest rollout."""
        return task.rollout == self.rollout.number

    def has_left_behind(self, task: pb.Task) -> bool:
        """Whether the task has ended in an earlier rollout, so that it shows nothing about this one."""
        return is_terminal(task.status.state) and not self.owns(task)

    def node_fit(self, task: pb.Task) -> NodeFit:
        """Returns whether the task can stay on its node, has to leave the node, or has lost it.

        On a drained node, a task can stay until its turn comes.
        """
        fit = node_fit_of(task, self.service, self.node)
        return NodeFit.FITS if fit is NodeFit.LEAVING and self.is_drained(task) and awaits_turn(task) else fit

    def is_drained(self, task: pb.Task) -> bool:
        """Whether the task's node is drained or shuts down."""
        node = self.node(task.node_id)
        return node is not None and is_drained(node, task.endpoint.spec)

    def is_viable(self, task: pb.Task) -> bool:
        """Whether the task has not ended, and has neither lost its node nor has to leave it."""
        return not is_terminal(task.status.state) and self.node_fit(task) is NodeFit.FITS

    def serves_while_leaving(self, task: pb.Task) -> bool:
        """Whether the task is running and has been ready, on a node that the task has to leave."""
        return has_served(task) and self.node_fit(task) is NodeFit.LEAVING

    def is_up(self, task: pb.Task) -> bool:
        """Whether the task is starting or running, on a node where the task can stay."""
        return task.status.state >= pb.TASK_STATE_STARTING and self.is_viable(task)

    def is_good(self, task: pb.Task) -> bool:
        """Whether the task runs the release of the service's last good revision."""
        return self._good_revision.is_same_release(task)

    def is_done(self, task: pb.Task) -> bool:
        """Whether the task has succeeded. During a server's update, an early exit with 0 is no success.

        A service of unknown kind is treated as a server while it has other replicas to lose, or while a
        budget of 0 keeps this one running. With the failure action `continue`, it is meant to end.
        """
        service = self.service
        if not ((self.is_updating or self.is_paused) and is_done(task) and is_early_exit(service, task)):
            return is_done(task)
        if service.last_good.kind != pb.SERVICE_KIND_UNKNOWN or is_periodic(task):
            return service.last_good.kind != pb.SERVICE_KIND_SERVER
        keeps_all = self.budget.is_set and not self.budget.limit
        others = (other for other in self._good_tasks if keeps_all or slot_of(other) != slot_of(task))
        return not any(has_stayed_up(service, other, self.now) for other in others)

    def has_old_secret(self, task: pb.Task) -> bool:
        """Whether the task uses a secret that is being replaced behind canaries: see `canaries`."""
        return self.uses_old_secret(task.spec)

    def uses_old_secret(self, template: pb.TaskSpec) -> bool:
        rotated = self.service.gate.rotated_secrets
        return any(secret.secret_id in rotated for secret in template.container_spec.secrets)

    def spares(self, task: pb.Task) -> bool:
        """Whether an outdated task that does not serve keeps its revision until its turn comes.

        This applies to tasks of the last good revision, as long as that revision runs anywhere. It does not
        apply under a disruption budget, where a replica that keeps failing would block the update.
        """
        return self.is_paced and not self.budget.is_set and self.is_good(task) and bool(self._good_tasks)

    def wait_for_report(self, task: pb.Task, since: datetime | None = None) -> Wait | None:
        """Returns the wait for the task's node to report to this leader, after `since` if given; else None.

        A task that has crashed is still stored as running after a failover, and while its node misses
        heartbeats. Only a message from after a monitor time shows that the task has outlasted it.
        """
        # A time in the future was written by a clock that has been set back since.
        since = since if since is not None and since <= self.now else None
        if self._has_reported(task.node_id, since):
            return None
        pause = REPORT_POLL if since is None else min(max(self.now - since, HEARTBEAT_POLL_MIN), REPORT_POLL)
        return Wait(
            f"{self.view.hostname(task.node_id)} has yet to report to the leader.", since, self.now + pause
        )

    def stops_first(self, old: pb.Task, act: Act = Act.UPDATE) -> bool:
        """Whether the task has to stop before its successor starts."""
        return bool(why_no_overlap(self.view, self.service.spec, old, act, self.update_config.order))

    @property
    def counts_all_crashes(self) -> bool:
        """Whether a new task's crash counts until the update ends, as it does with the default monitor time.

        Clients store the default whenever any other update setting is given, so a stored monitor time does
        not show that the user chose it.
        """
        return monitor_ns_of(self.update_config) == UPDATE_MONITOR_NS and not is_rolling_back(self.service)

    @cached_property
    def fallback(self) -> EarlierRevision | None:
        """The last good revision, if replicas that are added get it because an update is held or paused.

        None means that added replicas get the current revision.
        """
        return fallback_revision(self.view, self.service)

    @cached_property
    def _good_tasks(self) -> list[pb.Task]:
        """The running tasks of the last good revision that can stay on their nodes."""
        running = filter(is_running, self.view.tasks.find("service", self.service.id))
        return [task for task in running if self.is_viable(task) and self.is_good(task)]

    @cached_property
    def _good_revision(self) -> Revision:
        """The service's last good spec, as a `Revision` to compare tasks with."""
        return Revision(pb.Service(spec=last_good_spec(self.service)), self.view.nodes.get)

    @property
    def canary_wait(self) -> timedelta:
        """How long an update is held at its canaries; 0 means until a user promotes it."""
        return timedelta_from_ns(self.service.spec.canary.wait_ns)

    @cached_property
    def data(self) -> frozenset[str]:
        """The volumes and directories that a new task may write to."""
        return data_of(pb.Task(spec=self.service.spec.task_template))

    @cached_property
    def missing_services(self) -> list[pb.Service]:
        """The services that this service depends on and that lack a running, healthy task."""
        return missing_services(self.view, self.service, self._has_reported)

    @cached_property
    def awaited_service(self) -> str:
        """The name of a missing dependency that keeps tasks from starting; empty if there is none."""
        return next(
            (service.spec.name for service in self.missing_services if not is_overdue(self.view, service)), ""
        )


def sort_slot(
    context: PlanContext, tasks: Sequence[pb.Task], is_outdated: Predicate | None = None
) -> SlotTasks:
    """Sorts the tasks of one slot, at least one, into current and outdated ones.

    The best of each kind comes first. By default, tasks are outdated if they lack the current revision.
    """
    slot = SlotTasks(list(map(context.clock.task, tasks)), is_outdated or context.revision.is_outdated)
    for kind in (slot.current, slot.outdated):
        if len(kind) > 1:
            kind.sort(key=lambda task: _rank(context, task), reverse=True)
    return slot


def _rank(context: PlanContext, task: pb.Task) -> tuple[bool, bool, bool, bool, Age]:
    """Returns a sort key by which the task that is most worth keeping in its slot is highest."""
    is_running = has_served(task)
    return (
        context.is_viable(task),
        is_running,
        is_running and is_over(time_of(ready_since(task)) + SETTLE, SETTLE, context.now),
        task.desired_state != pb.TASK_STATE_READY,
        age_order(task),
    )
