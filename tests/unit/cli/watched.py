"""Feeds changes to the leader's judge, and then to a `Convergence` as a waiting command does."""

import io
from copy import deepcopy
from datetime import UTC, datetime

from swarmlet.api import pb
from swarmlet.cli.output.screen import PlainDisplay
from swarmlet.cli.wait.progress import OneService
from swarmlet.convergence.convergence import Convergence
from swarmlet.convergence.goal import Goal
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.rules.rollouts import records
from swarmlet.rules.rollouts.outcome import judged_rollout
from swarmlet.rules.rollouts.replicas import ROLLING
from swarmlet.rules.rollouts.takeover import is_recorded, with_derived_rollouts
from swarmlet.store.rollouts import replica_reader
from swarmlet.store.tables import Tables
from tests.unit.cli.fakes import SERVICE_ID, seen

_START_SECONDS = 1000.0


class Watched:
    """A Convergence and the lines that it prints. Rollouts are derived from the services that it is given."""

    def __init__(
        self,
        *nodes: pb.Node,
        version: int = 0,
        timeout: WaitTimeout | None = None,
        is_changed: bool = True,
        wall_clock: float = 0,
    ) -> None:
        self._out = io.StringIO()
        self._drawing = OneService(PlainDisplay(self._out))
        self._view = Tables()
        for node in nodes:
            self._view.nodes.put(node)
        change = pb.Service(id=SERVICE_ID, version=pb.Version(index=version))
        self.convergence = Convergence(
            Goal(change, is_changed=is_changed),
            timeout or WaitTimeout(),
            lambda: {node.id: node for node in nodes},
        )
        self.convergence.times.wall_clock = lambda: wall_clock + self.now - _START_SECONDS
        self.now = _START_SECONDS
        self._service = pb.Service()
        self._tasks: dict[str, pb.Task] = {}

    def see(self, *objects: pb.Service | pb.Task, after: float = 0) -> bool:
        """Applies the changes `after` seconds later, and returns whether the wait is over."""
        self.now += after
        now = datetime.fromtimestamp(self.convergence.times.wall_clock(), UTC)
        for value in map(deepcopy, objects):
            if isinstance(value, pb.Service):
                self._store_service(value, now)
            else:
                self._store_task(value, now)
        service, tasks = self._service, list(self._tasks.values())
        if records.is_running(service) and service.update_status.state not in ROLLING:
            replicas = replica_reader(self._view, service, tasks, now).read()
            service.rollouts[-1].CopyFrom(judged_rollout(replicas, tasks, self._view.nodes.get, now))
        for event in seen(service, *tasks).events:
            self.convergence.take(event)
        if not self.convergence.is_known:
            return False
        status = self.convergence.evaluate(self.now)
        self._drawing.draw(status)
        return status.is_over

    @property
    def text(self) -> str:
        return self._out.getvalue()

    def _store_service(self, service: pb.Service, now: datetime) -> None:
        service.rollouts.extend(self._service.rollouts)
        service.rollout_mark.CopyFrom(self._service.rollout_mark)
        revision = service.spec_version.index
        self._service = (
            service if is_recorded(service) else with_derived_rollouts(service, revision, revision - 1, now)
        )

    def _store_task(self, task: pb.Task, now: datetime) -> None:
        stored = self._tasks.get(task.id, task)
        if stored.HasField("running_since"):
            task.running_since.CopyFrom(stored.running_since)
        elif task.status.state == pb.TASK_STATE_RUNNING:
            task.running_since.FromDatetime(now)
        if task.spec_version == self._service.spec_version and self.convergence.goal.is_changed:
            task.rollout = stored.rollout or records.newest_rollout(self._service).number
        task.updated_at.FromDatetime(now)
        self._tasks[task.id] = task
