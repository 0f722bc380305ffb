"""All tasks of the node: runs those that are assigned, and adopts those that an earlier daemon left.

Driven by the agent with `Assignments`; owns the task machines, the journal and the data of secrets and
configs, which it keeps in memory only.
"""

import asyncio
import functools
import itertools
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

import structlog
from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.agent.extensions import TaskHooks
from swarmlet.agent.leader_absence import LeaderAbsence
from swarmlet.agent.reporter import Reporter
from swarmlet.agent.start_queue import StartQueue, StartRank
from swarmlet.agent.task_store import TaskStore
from swarmlet.agent.taskmachine import TaskMachine, retry_until_done
from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.api.taskstate import is_terminal, is_to_run
from swarmlet.network.table import EndpointTable, ServiceProxy
from swarmlet.rules.data.volumes import volume_names, written_names
from swarmlet.rules.tasks.stop_settings import grace_period_ns, request_wait_ns
from swarmlet.runtime.base import Runtime, TaskResources
from swarmlet.store.tables import data_of
from swarmlet.util.task_set import TaskSet, cancel

ASSIGNMENT_SECONDS = 2.0
"""How long `assigned` waits: a manager's request about a task may arrive before the task's assignment."""

log = structlog.get_logger(__name__)


class Worker:
    def __init__(
        self,
        *,
        runtime: Runtime,
        network: ServiceProxy,
        journal: TaskStore,
        reporter: Reporter,
        hooks: TaskHooks,
        now: Callable[[], datetime],
    ) -> None:
        self._runtime = runtime
        self._network = network
        self._journal = journal
        self._reporter = reporter
        self._now = now
        self.description = pb.NodeDescription()
        self._tasks: dict[str, TaskMachine] = {}
        self._task_added = asyncio.Event()
        self._starts = StartQueue()
        self._arrivals = itertools.count()
        self.has_had_session = asyncio.Event()
        """Set by the first complete assignments. No task is started until then: it may have been replaced."""
        self.absence = LeaderAbsence()
        """Kept current by the agent."""
        self.returned_at = Timestamp()
        """Set by the agent when a session begins: see `NodeStatus.returned_at`."""
        self._checked_after = Timestamp()
        self._removing: set[str] = set()
        self._services: dict[str, pb.ServiceEndpoints] = {}
        self._networks: dict[str, pb.Network] = {}
        self._nodes: dict[str, pb.NodeAddress] = {}
        self._nodes_without_overlays: dict[str, pb.NodeAddress] = {}
        self._overlay_keys: pb.OverlayKeys | None = None
        self._publish_ipv6 = self._overlay_filter = False
        self.services_digest = self.nodes_digest = b""
        """The manager's digests of the services and nodes that it has sent here; see `Assignments`."""
        self._secrets: dict[str, pb.Secret] = {}
        self._configs: dict[str, pb.Config] = {}
        # Tasks that were on the node when this daemon started, and have no machine yet.
        self._leftovers: set[str] = set()
        self._orphans: set[str] = set()
        """An earlier daemon's tasks that are no longer assigned here, and have not been removed yet."""
        self._orphans_removed = False
        self._background = TaskSet()
        self.hooks = hooks

    async def start(self, description: pb.NodeDescription) -> None:
        """Resumes supervising the tasks that an earlier daemon started; call once, before any assignments.

        A task that had not been started yet waits for a manager, since its secrets are
        with the managers. Raises what the runtime raises.
        """
        self.description = description
        self._starts = StartQueue(description.resources.nano_cpus // 10**9)
        self._leftovers = set(await self._runtime.leftovers())
        for task in self._journal.load():
            if task.status.state >= pb.TASK_STATE_STARTING:
                self._add(task)
                # The managers may not have this status yet.
                self._reporter.report(task.id, self._tasks[task.id].status)
        log.info("tasks adopted", tasks=len(self._tasks), leftovers=len(self._leftovers))

    def apply(self, assignments: pb.Assignments) -> EndpointTable:
        """Applies assignments and returns the whole endpoint table; tasks start and stop in the background.

        Raises Unavailable if the assignments refer to services that this node does not know.
        """
        if assignments.complete:
            self._keep(assignments)
            self._networks.clear()
            self._overlay_keys = None
            self._publish_ipv6 = assignments.publish_ipv6
            self._overlay_filter = assignments.overlay_filter
            self._secrets.clear()
            self._configs.clear()
        secrets = {secret.id: secret for secret in assignments.secrets}
        _update(self._secrets, assignments.removed_secret_ids, secrets)
        configs = {config.id: config for config in assignments.configs}
        _update(self._configs, assignments.removed_config_ids, configs)
        services = {service.service_id: service for service in assignments.services}
        _update(self._services, assignments.removed_service_ids, services)
        for change in assignments.changed_services:
            entry = self._services.get(change.service_id)
            if entry is not None:
                self._services[change.service_id] = changed_entry(entry, change)
        networks = {network.id: network for network in assignments.networks}
        _update(self._networks, assignments.removed_network_ids, networks)
        nodes = {node.node_id: node for node in assignments.nodes}
        _update(self._nodes, assignments.removed_node_ids, nodes)
        other_nodes = {node.node_id: node for node in assignments.nodes_without_overlays}
        _update(self._nodes_without_overlays, [*assignments.removed_node_ids, *nodes], other_nodes)
        self.services_digest = assignments.services_digest or self.services_digest
        self.nodes_digest = assignments.nodes_digest or self.nodes_digest
        if assignments.HasField("overlay_keys"):
            self._overlay_keys = assignments.overlay_keys if assignments.overlay_keys.keys else None
        for task in assignments.tasks:
            self._assign(task)
        removed = set(assignments.removed_task_ids)
        if assignments.complete:
            removed = self._tasks.keys() - {task.id for task in assignments.tasks}
            self._remove_orphans({task.id for task in assignments.tasks} | self._tasks.keys())
            self._check_tasks()
        for task_id in sorted(removed):
            self._remove(task_id)
        if assignments.complete:
            self.has_had_session.set()
        return EndpointTable(
            list(self._services.values()),
            dict(self._networks),
            dict(self._nodes),
            self._overlay_keys,
            publish_ipv6=self._publish_ipv6,
            overlay_filter=self._overlay_filter,
            nodes_without_overlays=dict(self._nodes_without_overlays),
        )

    def _keep(self, assignments: pb.Assignments) -> None:
        """Drops the cached services and nodes, except those that complete assignments say to keep.

        The manager chooses them by the digests in the hello. Raises Unavailable if a service is unknown.
        """
        # If the manager is wrong about what this node has cached, the next hello must not repeat the digests.
        self.services_digest = self.nodes_digest = b""
        retained_ids = assignments.kept_service_ids
        if any(service_id not in self._services for service_id in retained_ids):
            raise Unavailable("the manager assumes that this node has service endpoints which it lacks")
        self._services = {service_id: self._services[service_id] for service_id in retained_ids}
        if not assignments.keeps_nodes:
            self._nodes.clear()
            self._nodes_without_overlays.clear()

    def _check_tasks(self) -> None:
        """Starts background checks that report which tasks are still alive, once per return from Down."""
        if self.returned_at not in (self._checked_after, Timestamp()):
            self._checked_after = self.returned_at
            for machine in self.machines():
                if not machine.has_ended:
                    self._background.spawn(machine.check(self.returned_at))

    def machine(self, task_id: str) -> TaskMachine | None:
        """Returns the task's state machine; None if this node does not have the task."""
        return self._tasks.get(task_id)

    async def assigned(self, task_id: str) -> TaskMachine | None:
        """Returns the task's state machine, waiting up to 2 s for its assignment; else None."""
        with suppress(TimeoutError):
            async with asyncio.timeout(ASSIGNMENT_SECONDS):
                while task_id not in self._tasks:
                    await self._task_added.wait()
        return self.machine(task_id)

    def machines(self) -> list[TaskMachine]:
        return list(self._tasks.values())

    def used_volumes(self) -> set[str]:
        """Returns the names of the local volumes of this node's tasks."""
        return {name for machine in self.machines() for name in volume_names(machine.task)}

    def host_ports(self) -> list[tuple[str, pb.PortConfig]]:
        """What running tasks have published in host mode, each with its service's id."""
        return [
            (machine.task.service_id, port)
            for machine in self.machines()
            if machine.status.state == pb.TASK_STATE_RUNNING
            for port in machine.status.port_status.ports
        ]

    async def stop(self) -> None:
        """Stops supervising the tasks, which keep running.

        Removals in progress are abandoned; `remove_all` begins them again.
        """
        await cancel(*(machine.life for machine in self._tasks.values()), *self._background.tasks)
        self._removing.clear()

    async def remove_all(self, stall_seconds: float | None = None) -> int:
        """Stops and removes every task, because the node leaves its swarm. Returns how many are left.

        Once all tasks have had their time to stop, it gives up if none is removed for `stall_seconds`.
        """
        for task_id in list(self._tasks):
            self._remove(task_id)
        for task_id in sorted(self._orphans):
            self._background.spawn(self._remove_orphan(task_id))
        self._remove_orphans(set(self._tasks))
        clock = asyncio.get_running_loop().time
        began = clock()
        unadopted = [task for task in self._journal.load() if task.id in self._orphans]
        while pending := set(self._background.tasks):
            # Before the wait: a task that ends during it still needs time for its removal.
            stopping = [other.task for other in self.machines() if other.is_stopping or not other.has_ended]
            stopping += (task for task in unadopted if task.id in self._orphans)
            stop_ns = max((request_wait_ns(task) + grace_period_ns(task) for task in stopping), default=0)
            done, _ = await asyncio.wait(pending, timeout=stall_seconds)
            if not done and clock() - began >= stop_ns / 1e9 + (stall_seconds or 0):
                break
        return len(self._tasks) + len(self._orphans)

    def _assign(self, task: pb.Task) -> None:
        """Adds a new task, or updates a known task's desired state and settings."""
        machine = self._tasks.get(task.id)
        if machine is None:
            self._add(task)
            return
        # Managers add the anonymous volumes that they have claimed for the slot since the task started.
        machine.task.unnamed_volumes.extend(task.unnamed_volumes[len(machine.task.unnamed_volumes) :])
        machine.task.stop_signal = task.stop_signal
        machine.task.stop_grace_period_ns = task.stop_grace_period_ns
        if task.expected_ports != machine.task.expected_ports:
            machine.task.expected_ports.CopyFrom(task.expected_ports)
            self._note(machine)
        if _permit_of(task) != _permit_of(machine.task):
            machine.task.ClearField("restart_permit")
            if task.HasField("restart_permit"):
                machine.task.restart_permit.CopyFrom(task.restart_permit)
            self._note(machine)
        if task.desired_state > machine.desired:
            machine.desire(task.desired_state)
            self._note(machine)
        # The managers' status may be terminal: they abandon the tasks of a node that stays unreachable.
        machine.task.status.CopyFrom(task.status)
        if task.status.state < machine.status.state:
            self._reporter.report(task.id, machine.status)

    def _add(self, task: pb.Task) -> None:
        """Creates the task's state machine. A started task that the runtime has lost is failed."""
        make_controller = functools.partial(self._runtime.controller, task, self._resources(task))
        machine = TaskMachine(
            task,
            make_controller,
            self._network,
            now=self._now,
            changed=self._status_changed,
            stopping=self._stopping,
            running=self.hooks.running,
            start_wait_reason=self.hooks.wait_reason(task),
            has_session=self.has_had_session,
            absence=self.absence,
            hostname=self.description.hostname,
            services=lambda: self._services.values(),
        )
        was_started = pb.TASK_STATE_STARTING <= task.status.state <= pb.TASK_STATE_RUNNING
        is_here = task.id in self._leftovers
        self._leftovers.discard(task.id)
        self._tasks[task.id] = machine
        self.hooks.expect(task, machine.life)
        self._task_added.set()
        self._task_added.clear()
        if was_started and not is_here:
            machine.lost()
        else:
            self._note(machine)

    def _stopping(self, machine: TaskMachine) -> list[TaskMachine]:
        """Returns the tasks that must end before this one starts: its slot's, and other writers."""
        slot = _slot_of(machine.task)
        return [
            other
            for other in self.machines()
            if other is not machine
            and other.is_stopping
            and (_slot_of(other.task) == slot or _is_second_writer(machine.task, other.task))
            and not self._may_overlap(machine, other)
        ]

    def _may_overlap(self, machine: TaskMachine, other: TaskMachine) -> bool:
        """Whether `machine` may start before `other`, a task of the same slot, has stopped.

        It may only if the managers know that `other` is still stopping, since they have then allowed the
        overlap. It never may if both tasks write to the same data.
        """
        is_known = other.task.id not in self._removing and not is_terminal(other.task.status.state)
        has_same_data = bool(data_of(machine.task) & data_of(other.task))
        is_of_service = other.task.service_id == machine.task.service_id
        return is_known and not other.has_ended and is_of_service and not has_same_data

    def _remove(self, task_id: str) -> None:
        """Begins to stop and remove the task in the background, unless that has begun already."""
        machine = self._tasks.get(task_id)
        if machine is not None and task_id not in self._removing:
            self._removing.add(task_id)
            self._background.spawn(self._remove_task(task_id, machine))

    async def _remove_task(self, task_id: str, machine: TaskMachine) -> None:
        """Stops the task, and removes its container, its journal record and its state machine."""
        machine.desire(pb.TASK_STATE_REMOVE)
        if not machine.has_ended:
            self._note(machine)
        await machine.remove()
        self._journal.remove(task_id)
        self._reporter.forget(task_id)
        self._removing.discard(task_id)
        self._tasks.pop(task_id, None)

    def _status_changed(self, machine: TaskMachine) -> None:
        """Queues the task's status for the manager, and from STARTING on saves it in the journal."""
        self._reporter.report(machine.task.id, machine.status)
        if machine.status.state >= pb.TASK_STATE_STARTING:
            self._note(machine)

    def _note(self, machine: TaskMachine) -> None:
        """Saves the task in the journal, with its current status and desired state."""
        task = pb.Task()
        task.CopyFrom(machine.task)
        task.status.CopyFrom(machine.status)
        task.desired_state = machine.desired
        # The registry's credentials must not be written to disk.
        task.spec.container_spec.ClearField("pull_auth")
        self._journal.put(task)

    def _resources(self, task: pb.Task) -> TaskResources:
        """Returns the secrets, configs, node details and start permits for the task's controller."""
        container = task.spec.container_spec
        secret_ids = {reference.secret_id for reference in container.secrets}
        config_ids = {reference.config_id for reference in container.configs}
        return TaskResources(
            secrets={object_id: self._secrets[object_id] for object_id in secret_ids & self._secrets.keys()},
            configs={object_id: self._configs[object_id] for object_id in config_ids & self._configs.keys()},
            node_hostname=self.description.hostname,
            node_platform=self.description.platform,
            start_permit=functools.partial(self._starts.permit, self._start_rank(task)),
            save_task=lambda: self._note(self._tasks[task.id]),
        )

    def _start_rank(self, task: pb.Task) -> Callable[[], StartRank]:
        """Returns a function that gives a new task's present rank in the start queue.

        Replicas on other nodes are known only if the service has an overlay network or a published port.
        """
        arrival = next(self._arrivals)
        has_local_replica = any(
            other.task.service_id == task.service_id
            and other.task.slot != task.slot
            and is_to_run(other.desired)
            and not other.has_ended
            for other in self._tasks.values()
        )
        return lambda: StartRank(
            is_additional=has_local_replica or self._is_served(task.service_id),
            is_held=self._tasks[task.id].desired < pb.TASK_STATE_RUNNING,
            arrival=arrival,
        )

    def _is_served(self, service_id: str) -> bool:
        """Whether the endpoint table has a task of the service that gets new connections."""
        entry = self._services.get(service_id)
        return entry is not None and any(task.state == pb.ENDPOINT_STATE_ACTIVE for task in entry.endpoints)

    def _remove_orphans(self, desired: set[str]) -> None:
        """Begins to remove the tasks that an earlier daemon left, except those whose ids are in `desired`.

        Only the first call acts: all later tasks have a state machine.
        """
        if self._orphans_removed:
            return
        self._orphans_removed = True
        # A task may have files but no container yet: Docker's runtime does not list it, the journal does.
        noted = {task.id for task in self._journal.load()}
        self._orphans = (self._leftovers | noted) - desired
        for task_id in sorted(self._orphans):
            self._background.spawn(self._remove_orphan(task_id))
        self._leftovers.clear()

    async def _remove_orphan(self, task_id: str) -> None:
        """Removes the container and files of an unassigned task from an earlier daemon, with retries."""
        remove = functools.partial(self._runtime.remove_leftover, task_id)
        await retry_until_done("remove what is left of", task_id, remove)
        self._journal.remove(task_id)
        self._orphans.discard(task_id)
        log.info("removed what was left of a task", task=task_id)


def changed_entry(entry: pb.ServiceEndpoints, change: pb.ServiceEndpointsChange) -> pb.ServiceEndpoints:
    """Returns a copy of `entry` with the change applied, because the original may still be in use.

    Managers send only the endpoints that have changed.
    """
    endpoints = {endpoint.task_id: endpoint for endpoint in (*entry.endpoints, *change.endpoints)}
    for task_id in change.removed_task_ids:
        endpoints.pop(task_id, None)
    updated = pb.ServiceEndpoints()
    updated.CopyFrom(entry)
    del updated.endpoints[:]
    # Sort by task id, which is the order in a complete entry.
    updated.endpoints.extend(endpoint for _, endpoint in sorted(endpoints.items()))
    return updated


def _permit_of(task: pb.Task) -> pb.RestartPermit | None:
    return task.restart_permit if task.HasField("restart_permit") else None


def _slot_of(task: pb.Task) -> tuple[str, int]:
    """Returns the task's slot, by service name: a service that was recreated has the same volumes."""
    if task.one_off:
        return task.id, 0
    return task.service_name or task.service_id, task.slot


def _is_second_writer(task: pb.Task, other: pb.Task) -> bool:
    """Whether the task is a single writer, and the other one of its service writes to the same volume."""
    if not task.spec.placement.single_writer or task.one_off or other.one_off:
        return False
    return task.service_name == other.service_name and bool(
        set(written_names(task)) & set(written_names(other))
    )


def _update(objects: dict[str, Any], removed: Sequence[str], added: dict[str, Any]) -> None:
    """Applies removals, then additions: one message may remove an object and add it again."""
    for object_id in removed:
        objects.pop(object_id, None)
    objects.update(added)
