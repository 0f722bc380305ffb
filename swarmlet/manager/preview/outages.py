"""Finds the services that a drain leaves without any task, by a trial of the real scheduler."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired, is_occupying, is_running
from swarmlet.manager.orchestrator.tasks import NodeFit, node_fit_of
from swarmlet.manager.scheduler.trial import Trial
from swarmlet.rules.tasks.slot_tasks import may_follow, slot_of
from swarmlet.store.tables import StoredObject, Tables, slot_key


class OutageTrial(Trial):
    """Simulates a drain to find outages. Copies the whole swarm's state, so it runs only on request."""

    def __init__(self, view: Tables, nodes: dict[str, pb.Node], now: datetime) -> None:
        """Reads the swarm's state. `nodes` are the affected nodes as they would be after the change."""
        super().__init__(now)
        tables = (view.clusters, view.nodes, view.networks, view.services, view.volume_claims, view.tasks)
        self._objects: list[StoredObject] = [value for table in (*tables, nodes.values()) for value in table]
        self._nodes = nodes

    def losses(self) -> Iterator[pb.Loss | None]:
        """Yields a loss for each service that stays down, and None where the work may pause."""
        for value in self._objects:
            self.view.table_for(value).put(value)
            yield None
        affected: dict[str, pb.Service] = {}
        # Tasks that are still on other drained nodes will need room too.
        for task in self.view.tasks:
            service = self.view.services.get(task.service_id)
            if service is not None and not task.one_off and not task.HasField("job_iteration"):
                is_leaving = (
                    is_desired(task) and node_fit_of(task, service, self.view.nodes.get) is not NodeFit.FITS
                )
                if is_leaving:
                    self._move(service, task)
                if task.node_id in self._nodes and (is_leaving or self._has_left(task)):
                    affected[service.spec.name] = service
            yield None
        yield from self.schedule()
        for name, service in sorted(affected.items()):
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
