"""The source of the lines of `service logs`: the interface between control and the leader's log broker."""

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Protocol

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.control.references import find_service_or_tasks
from swarmlet.store.tables import Tables


@dataclass(frozen=True)
class LogSubject:
    """Selects the tasks whose log lines are requested. By default it selects no task."""

    task_ids: Sequence[str] = ()
    """Only these tasks."""
    service_id: str = ""
    """All tasks of the service, including later ones."""
    slot: int = 0
    """Only tasks in this slot of the service; 0: all."""
    service_label: str = ""
    """All tasks of services with this label, "NAME=VALUE", including later ones."""

    @property
    def has_services(self) -> bool:
        return bool(self.service_id or self.service_label)

    def services(self, view: Tables) -> list[pb.Service]:
        if self.service_id:
            service = view.services.get(self.service_id)
            return [service] if service is not None else []
        return [service for service in view.services if self._has_label(service.spec.labels)]

    def tasks(self, view: Tables) -> list[pb.Task]:
        if not self.has_services:
            return [task for task in map(view.tasks.get, self.task_ids) if task is not None]
        of_services = (task for service in self.services(view) for task in view.tasks_of(service.id))
        return [task for task in of_services if self._is_in_slot(task)]

    def concerns(self, changed: object) -> bool:
        """Whether a change of this object may affect which of the services' tasks are wanted."""
        if isinstance(changed, pb.Service):
            return changed.id == self.service_id or bool(self.service_label)
        if not isinstance(changed, pb.Task) or not self._is_in_slot(changed):
            return False
        return changed.service_id == self.service_id or self._has_label(changed.service_labels)

    def _is_in_slot(self, task: pb.Task) -> bool:
        """Whether the task is in the selected slot, if any. Pre-start steps match only without one."""
        if task.one_off:
            # The output of `service run` goes to its client alone.
            return not self.slot and task.one_off == pb.ONE_OFF_PRE_START
        return self.slot in (0, task.slot)

    def _has_label(self, labels: Mapping[str, str]) -> bool:
        name, _, value = self.service_label.partition("=")
        return name in labels and labels[name] == value


class LogSource(Protocol):
    """Collects log lines from the nodes; only the leader has one."""

    def service_logs(
        self, subject: LogSubject, options: pb.LogOptions
    ) -> AsyncGenerator[pb.ServiceLogsResponse]: ...


async def read_logs(
    view: Tables, source: LogSource, request: pb.ServiceLogsRequest
) -> AsyncGenerator[pb.ServiceLogsResponse]:
    """The lines of what the request names. Raises NotFound or InvalidArgument."""
    if not request.options.stdout and not request.options.stderr:
        raise InvalidArgument("Bad parameters: you must choose at least one stream")
    async with aclosing(source.service_logs(_subject(view, request), request.options)) as responses:
        async for response in responses:
            yield response


def _subject(view: Tables, request: pb.ServiceLogsRequest) -> LogSubject:
    """Resolves the request's label or reference to the tasks whose logs it selects."""
    if request.service_label:
        return LogSubject(service_label=request.service_label)
    service, tasks = find_service_or_tasks(view, request.reference)
    if service is not None:
        return LogSubject(service_id=service.id)
    slot = tasks[0].slot
    if slot and request.reference.endswith(f".{slot}"):
        return LogSubject(service_id=tasks[0].service_id, slot=slot)
    return LogSubject(task_ids=[task.id for task in tasks])
