"""Restarts nodes one at a time: the order and the safeguards of `node upgrade`, `node reboot` and Ansible.

The command record has the remaining nodes and the restart lease, which one command holds at a time. What must
be undone after a restart is in labels of the node: they change in the same write as the node, and a swarm
that is being upgraded may keep no records yet. So an interrupted run can be repeated, also from another
computer.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from swarmlet.api import pb
from swarmlet.api.defaults import UPDATE_MONITOR_NS
from swarmlet.api.enum_names import by_word, word_of
from swarmlet.api.releases import runs_too_old
from swarmlet.api.taskstate import is_ready, is_running
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, NotFound
from swarmlet.client.losses import losses_of_drain
from swarmlet.client.options import GlobalOptions
from swarmlet.client.work import CommandRecord, is_superseded
from swarmlet.convergence.results import ConvergenceStatus
from swarmlet.provision.drain import DrainProgress
from swarmlet.provision.enroll import why_not_ready
from swarmlet.provision.host import Host
from swarmlet.provision.service_watch import ServiceWatch, is_stopped_for_good, lacks_tasks, unstable_slots
from swarmlet.provision.waiting import connect_patiently, reporter, wait_until
from swarmlet.rules.commands.records import BEGUN_LABEL, DRAINED_LABEL, REBOOT_LABEL, is_begun
from swarmlet.rules.routes.router import is_router
from swarmlet.rules.services.budget import budget_group
from swarmlet.rules.tasks.slot_tasks import waits_for_node
from swarmlet.util.quantities import format_duration


class Progress(Protocol):
    """Where the steps of one node are reported. A `Host` is one."""

    def say(self, text: str) -> None: ...

    def step(self, what: str) -> AbstractContextManager[None]: ...


class RollingRestart:
    """The safeguards around each node's restart.

    Within the block of `open_work`, the caller calls `begin`, `confirm` and `finish` for each node. It
    restarts the node after `confirm`.
    """

    _record: CommandRecord

    def __init__(self, options: GlobalOptions, timeout_seconds: float) -> None:
        """Connects to the swarm. The timeout applies to each wait. Raises CliError."""
        # A swarm without a leader is reported in the usual time.
        options.connect().get(pb.Cluster)
        # Managers restart, and the connection goes to one of them.
        self.client = connect_patiently(options)
        self._timeout_seconds = timeout_seconds

    def open_work(self, kind: str, names: Iterable[str], words: Sequence[str] = ()) -> CommandRecord:
        """Returns the run's command record, which the caller begins with the nodes that are due."""
        names_text = ", ".join(sorted(names))
        self._record = CommandRecord(self.client, f"the {kind} of {names_text or 'all nodes'}", words=words)
        self.client = self._record.client
        return self._record

    def in_order(self, node_ids: Iterable[str]) -> Iterator[pb.Node]:
        """Yields a node that was interrupted, then workers, managers, and whichever is the leader by then."""
        remaining_ids = set(node_ids)
        while nodes := [node for node in self.client.find(pb.Node) if node.id in remaining_ids]:
            node = min(nodes, key=_rank)
            remaining_ids.remove(node.id)
            yield node

    def begin(self, node: pb.Node, progress: Progress) -> None:
        """Waits for the restart lease, and labels the node's restart as begun. Raises CliError."""
        with progress.step("wait for the other managers"):
            self._acquire_lease(node, progress)
            if BEGUN_LABEL in self.client.get(pb.Node, node.id).spec.labels:
                return
            lacking = list(filter(lacks_tasks, ServiceWatch(self.client).statuses()))
            if names := ", ".join(sorted(status.service.spec.name for status in lacking)):
                progress.say(f"not waiting for all replicas of services that lack tasks already: {names}")
            # Such a service only has to get back the replicas that it has now.
            entries = ("+".join([f"{status.service.id}:", *unstable_slots(status)]) for status in lacking)
            self.label(node.id, BEGUN_LABEL, ",".join(entries))

    def confirm(self, node: pb.Node, progress: Progress) -> None:
        """Renews or retakes the node's restart lease: the command may have been suspended since `begin`."""
        with progress.step("wait for the other managers"):
            self._acquire_lease(node, progress)

    def drain(self, node: pb.Node, progress: Progress) -> None:
        """Moves the node's tasks away, unless that costs a service, a task or data. Raises CliError."""
        if node.spec.availability == pb.NODE_AVAILABILITY_PAUSE:
            progress.say("not draining, as no task would return to a paused node")
        elif runs_too_old(node):
            progress.say("not draining, as the managers cannot stop the tasks of so old a version")
        elif names := services_never_restarted(self.client, node):
            progress.say(f"not draining, as tasks of {', '.join(names)} would not be restarted")
        elif names := self._services_only_on(node):
            progress.say(f"not draining, as no other node runs {', '.join(names)}")
        elif names := self._services_with_data_on(node):
            progress.say(f"not draining, as it has data of {', '.join(names)}")
        elif self._has_others(node):
            progress.say("draining")
            with progress.step("drain the node"):
                self._drain_and_wait(node, progress)

    def wait_for_budgets(self, node: pb.Node, progress: Progress) -> None:
        """Waits until the budgets let the node's replicas stop, before its host goes down. Raises CliError.

        A shutdown does not wait long enough for several replicas of one budget to leave in turn, so such a
        node is drained first.
        """
        report = reporter(progress.say)

        def why_not() -> str:
            losses = losses_of_drain(self.client, node)
            waits = [loss.text for loss in losses if loss.kind == pb.LOSS_KIND_BUDGET]
            report(waits)
            return "\n".join([*waits, "It is still so"]) if waits else ""

        with progress.step("wait for --max-unavailable"):
            self.wait_until(why_not)
            if self._exceeds_a_budget(node):
                progress.say("draining, as it has more replicas than may be missing at once")
                self._drain_and_wait(node, progress)

    def finish(self, node_id: str, progress: Progress, version: str = "") -> None:
        """Waits for the restarted node and the services, undoes its drain, and releases the restart lease.

        The node must report `version`, if one is given. Raises CliError.
        """

        def why_not_back() -> str:
            stored_node = self.client.get(pb.Node, node_id)
            is_new = version in ("", stored_node.description.swarmlet_version)
            return why_not_ready(stored_node) or ("" if is_new else "it does not report the new version")

        def is_back(status: ConvergenceStatus) -> bool:
            if status.service.id not in excused and len(status.slots) < status.total:
                return False
            _, *before = excused.get(status.service.id, "").split("+")
            unstable = unstable_slots(status)
            missing = [slot for name, slot in unstable.items() if name not in before]
            if REBOOT_LABEL in labels:
                missing = [
                    slot for slot in missing if slot.task.node_id != node_id or not is_stopped_for_good(slot)
                ]
            # A replica that was waiting for a node may have taken the room of one that the restart has ended.
            recovered = set(before) - unstable.keys()
            return len(missing) <= len(recovered) and all(waits_for_node(slot.task) for slot in missing)

        with progress.step("wait until the node is back"):
            self.wait_until(why_not_back)
            labels = self.client.get(pb.Node, node_id).spec.labels
            if DRAINED_LABEL in labels:
                self.client.update(pb.Node, node_id, _restore_availability)
        entries = (entry.partition(":") for entry in labels.get(BEGUN_LABEL, "").split(","))
        excused = {service_id: slots for service_id, _, slots in entries}
        with progress.step("wait for the services"):
            services = ServiceWatch(self.client)
            monitor_ns = round(services.longest_monitor_seconds() * 1e9)
            if monitor_ns > UPDATE_MONITOR_NS:
                progress.say(f"waiting for the services' monitor time, up to {format_duration(monitor_ns)}")
            try:
                self.wait_until(lambda: services.why_not(is_back), extra_seconds=monitor_ns / 1e9)
            except CliError:
                # The next run starts over with this node: it is not done, and a service that stays broken
                # must not stop every later run.
                self.client.update(pb.Node, node_id, _forget_restart)
                raise
            self.label(node_id, BEGUN_LABEL, None)
            self._record.update(turn="", restarted_node_id=node_id)

    def label(self, node_id: str, key: str, value: str | None) -> None:
        """Sets a label of the node; None removes it. Raises CliError."""

        def edit(node: pb.Node) -> None:
            if value is None:
                node.spec.labels.pop(key, None)
            else:
                node.spec.labels[key] = value

        self.client.update(pb.Node, node_id, edit)

    def wait_until(
        self, why_not: Callable[[], str], work_left: Callable[[], int] = int, *, extra_seconds: float = 0
    ) -> None:
        """Waits until `why_not` returns nothing. Raises CliError with its last text or error.

        Errors do not end the wait: the manager that is asked may be the one that restarts.
        """

        def attempt() -> str:
            try:
                return why_not()
            except NotFound:
                raise
            except CliError as error:
                if is_superseded(error):
                    raise
                return f"{error}\nIt is still so"

        wait_until(attempt, self._timeout_seconds + extra_seconds, work_left)

    def _acquire_lease(self, node: pb.Node, progress: Progress) -> None:
        """Waits until the node may restart, and takes the restart lease for it."""
        report = reporter(progress.say)

        def why_not() -> str:
            if reason := self._why_not_restart(node):
                return reason
            if obstacle := self._record.update(turn=node.id):
                report([obstacle])
                return obstacle
            # Only now can no other command change the answer.
            if reason := self._why_not_restart(node):
                self._record.update(turn="")
            return reason

        self.wait_until(why_not)

    def _drain_and_wait(self, node: pb.Node, progress: Progress) -> None:
        self.client.update(pb.Node, node.id, _drain)
        drain = DrainProgress(self.client, node.id, progress.say)
        self.wait_until(drain.why_not_empty, drain.tasks_left)

    def _exceeds_a_budget(self, node: pb.Node) -> bool:
        """Whether the node runs more replicas of a service or group than its budget lets stop at once."""
        tasks = self.client.find(pb.Task, pb.Filter(key="node", values=[node.id]))
        specs = {service.id: service.spec for service in self.client.find(pb.Service)}
        running = (specs.get(task.service_id) for task in tasks if is_running(task) and not task.one_off)
        limited = [spec for spec in running if spec is not None and spec.HasField("disruption_budget")]
        counts = Counter(budget_group(spec) or spec.name for spec in limited)
        return any(
            counts[budget_group(spec) or spec.name] > spec.disruption_budget.max_unavailable
            for spec in limited
        )

    def _services_with_data_on(self, node: pb.Node) -> list[str]:
        losses = losses_of_drain(self.client, node)
        return sorted({loss.service for loss in losses if loss.kind != pb.LOSS_KIND_BUDGET})

    def _why_not_restart(self, node: pb.Node) -> str:
        """Returns why the node may not restart now; empty if it may.

        Nodes whose restart has begun must be ready again, and for a manager all other managers.
        """
        is_manager = node.HasField("manager_status")
        reasons = []
        for other in self.client.find(pb.Node):
            if other.id == node.id or not (reason := why_not_ready(other)):
                continue
            if is_manager and other.HasField("manager_status"):
                reasons.append(reason)
            elif is_begun(other):
                reasons.append(f"{reason} since its turn to restart. {how_to_skip(other)}\nIt is still so")
        return ", ".join(reasons)

    def _services_only_on(self, node: pb.Node) -> list[str]:
        """Returns the services that a drain would interrupt, and that a daemon's restart does not."""
        running = [task for task in self.client.find(pb.Task) if is_running(task) and not is_router(task)]
        slots = (slot for status in ServiceWatch(self.client).statuses() for slot in status.slots.values())
        # A task in a crash loop is ready for moments.
        unsettled = {slot.task.id for slot in slots if not slot.is_stable}
        serving = (task for task in running if is_ready(task) and task.id not in unsettled)
        elsewhere = {task.service_id for task in serving if task.node_id != node.id}
        here = (task for task in running if task.node_id == node.id)
        return sorted({task.service_name for task in here if task.service_id not in elsewhere})

    def _has_others(self, node: pb.Node) -> bool:
        """Whether another node is Ready and active; if not, a drain would only stop the tasks."""
        return any(
            other.id != node.id
            and other.spec.availability == pb.NODE_AVAILABILITY_ACTIVE
            and other.status.state == pb.NODE_STATE_READY
            for other in self.client.find(pb.Node)
        )


def services_never_restarted(client: Client, node: pb.Node) -> list[str]:
    """Returns the services with a replica on the node that no other task would replace."""
    tasks = client.find(pb.Task, pb.Filter(key="node", values=[node.id]))
    replicas = (task for task in tasks if not task.one_off and not task.HasField("job_iteration"))
    final = (task for task in replicas if task.spec.restart_policy.condition == pb.RESTART_CONDITION_NONE)
    return sorted({task.service_name for task in final if is_running(task)})


def how_to_skip(node: pb.Node) -> str:
    """Returns advice on how to continue without a node that has not come back from its restart."""
    labels = (label for label in (REBOOT_LABEL, BEGUN_LABEL, DRAINED_LABEL) if label in node.spec.labels)
    flags = "".join(f" --label-rm {label}" for label in labels)
    if before := node.spec.labels.get(DRAINED_LABEL):
        flags += f" --availability {before}"
    return f"To go on without it: swarmlet node update{flags} {node.description.hostname or node.id}"


def unlock_notices(client: Client, hosts: Mapping[str, Host]) -> list[str]:
    """Returns a line for each manager that autolock will lock. `hosts` are by node id."""
    if not client.get(pb.Cluster).spec.encryption_config.auto_lock_managers:
        return []
    managers = {node.id for node in client.find(pb.Node) if node.HasField("manager_status")}
    return [
        f'{host} comes back locked: then run "swarmlet -H {host.destination.url} swarm unlock".'
        for node_id, host in hosts.items()
        if node_id in managers
    ]


def _rank(node: pb.Node) -> tuple[bool, bool, bool, str]:
    """Sort key: an interrupted node first, then workers, managers, and the leader."""
    is_manager = node.spec.role == pb.NODE_ROLE_MANAGER
    return not is_begun(node), is_manager, node.manager_status.leader, node.description.hostname


def _drain(node: pb.Node) -> None:
    """Sets the node's availability to drain, and saves the previous one in a label."""
    if DRAINED_LABEL not in node.spec.labels:
        node.spec.labels[DRAINED_LABEL] = word_of(pb.NodeAvailability, node.spec.availability)
    node.spec.availability = pb.NODE_AVAILABILITY_DRAIN


def _forget_restart(node: pb.Node) -> None:
    for label in (BEGUN_LABEL, REBOOT_LABEL):
        node.spec.labels.pop(label, None)


def _restore_availability(node: pb.Node) -> None:
    before = node.spec.labels.pop(DRAINED_LABEL, "")
    node.spec.availability = by_word(pb.NodeAvailability).get(before, node.spec.availability)
