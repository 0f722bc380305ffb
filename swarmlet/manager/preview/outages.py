"""Finds where a drain moves each task, and which services it leaves without any, by the real scheduler."""

from collections.abc import Iterator
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired, is_occupying, is_running
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.tasks import NodeFit, node_fit_of
from swarmlet.manager.scheduler.trial import Trial
from swarmlet.placement.overlap import Act
from swarmlet.rules.tasks.slot_tasks import may_follow, slot_of
from swarmlet.store.tables import StoredObject, Tables, slot_key


class OutageTrial(Trial):
    """Simulates a drain. Copies the whole swarm's state, so it runs only on request."""

    def __init__(self, view: Tables, nodes: dict[str, pb.Node], now: datetime) -> None:
        """Reads the swarm's state. `nodes` are the affected nodes as they would be after the change."""
        super().__init__(now)
        tables = (view.clusters, view.nodes, view.networks, view.services, view.volume_claims, view.tasks)
        self._objects: list[StoredObject] = [value for table in (*tables, nodes.values()) for value in table]
        self._nodes = nodes
        self._affected: dict[str, pb.Service] = {}
        self._leaving: list[tuple[pb.Service, pb.Task]] = []

    def run(self) -> Iterator[None]:
        """Ends the tasks that have to leave their nodes, and places their successors."""
        for value in self._objects:
            self.view.table_for(value).put(value)
            yield None
        # Tasks that are still on other drained nodes will need room too.
        for task in self.view.tasks:
            yield None
            if (service := self.view.services.get(task.service_id)) is None:
                continue
            is_leaving = (
                is_desired(task) and node_fit_of(task, service, self.view.nodes.get) is not NodeFit.FITS
            )
            if is_leaving and task.node_id in self._nodes:
                self._leaving.append((service, task))
            if task.one_off or task.HasField("job_iteration"):
                continue
            if is_leaving:
                self._move(service, task)
            if task.node_id in self._nodes and (is_leaving or self._has_left(task)):
                self._affected[service.spec.name] = service
        yield from self.schedule()

    def list_tasks(self, held: set[str]) -> Iterator[pb.Loss]:
        """Yields what becomes of each leaving task. A disruption budget keeps those named in `held`."""
        if not self._leaving:
            yield pb.Loss(kind=pb.LOSS_KIND_TASK, text="no task has to leave the node")
        for service, task in sorted(self._leaving, key=lambda pair: (pair[0].spec.name, pair[1].slot)):
            name = task.name if task.slot else service.spec.name
            is_held = task.name in held and not task.one_off
            effect = (
                "keeps running, because of its disruption budget" if is_held else self._effect(service, task)
            )
            yield pb.Loss(kind=pb.LOSS_KIND_TASK, service=service.spec.name, text=f"{name} {effect}")

    def _effect(self, service: pb.Service, task: pb.Task) -> str:
        """Completes a sentence about a task that has left its node in the trial."""
        slot = self.view.tasks.find("slot", slot_key(task))
        if task.one_off:
            return "is a one-off task, and runs to its end"
        if not task.slot:
            return "stops on this node"
        if not may_follow(task, slot):
            return "stops for good: its restart condition is none"
        if task.HasField("job_iteration"):
            return "is a job's task: it stops, and starts again when a node can run it"
        successor = next(filter(is_desired, slot), task)
        if successor is task or not is_occupying(successor):
            return f"stops, and stays pending: {successor.status.err or 'no node was found'}"
        stops_first = PlanContext(self.view, service, self._now).stops_first(task, Act.MOVE)
        host = self.view.hostname(successor.node_id)
        return f"stops, and then starts on {host}" if stops_first else f"moves to {host}"

    def losses(self) -> Iterator[pb.Loss | None]:
        """Yields a loss for each service that stays down, and None where the work may pause."""
        for name, service in sorted(self._affected.items()):
            reason = self._why_down(service)
            text = f"service {name} stays down: {reason}"
            yield pb.Loss(kind=pb.LOSS_KIND_OUTAGE, service=name, text=text) if reason else None

    def _move(self, service: pb.Service, task: pb.Task) -> None:
        """Ends the task, and gives it a successor if the orchestrator would."""
        self.end_task(task.id)
        slot = self.view.tasks.find("slot", slot_key(task))
        if task.slot and may_follow(task, slot) and not any(map(is_desired, slot)):
            self.add_task(service, slot_of(task))

    def _has_left(self, task: pb.Task) -> bool:
        """Whether a drain has stopped the task already, and its slot still exists."""
        return task.HasField("drain") and any(map(is_desired, self.view.tasks.find("slot", slot_key(task))))

    def _why_down(self, service: pb.Service) -> str:
        """Says why no task of the service has a node after the trial; empty if one has."""
        tasks = list(filter(is_desired, self.view.tasks.find("service", service.id)))
        has_node = any(map(is_occupying, tasks))
        if not service.spec.mode.HasField("replicated") and not any(map(is_running, tasks)):
            # Its tasks get no successors that a drain would wait for, so one must run already.
            return "it has not started on another node yet" if has_node else "it runs on no other node"
        if has_node:
            return ""
        return tasks[0].status.err if tasks else "its restart condition is none"
