"""What a manager without a leader can still tell about the tasks on its own node."""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

from swarmlet.agent.taskmachine import TaskMachine
from swarmlet.api import pb, taskstate
from swarmlet.control.streams.logs import LogSubject
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables
from swarmlet.util.plurals import first_few

TASKS_LISTED_MAX = 10

type ReadLogs = Callable[[pb.LogSubscription], AbstractAsyncContextManager[AsyncIterator[pb.LogBatch]]]


@dataclass(eq=False)
class OwnLogs:
    """Implements `LogSource` for this node's tasks, and names the other tasks in a warning."""

    store: Store
    node_id: str
    read: ReadLogs

    async def service_logs(
        self, subject: LogSubject, options: pb.LogOptions
    ) -> AsyncGenerator[pb.ServiceLogsResponse]:
        view = self.store.view
        started = [task for task in subject.tasks(view) if task.status.state >= pb.TASK_STATE_STARTING]
        others = sorted({_name(task) for task in started if task.node_id != self.node_id})
        if others:
            warning = (
                f"incomplete log stream: without a leader, only the tasks on {view.hostname(self.node_id)} "
                f"can be read, not those on other nodes ({first_few(others, TASKS_LISTED_MAX)})"
            )
            yield pb.ServiceLogsResponse(warnings=[warning], is_history=options.follow)
        selector = pb.LogSelector(task_ids=[task.id for task in started if task.node_id == self.node_id])
        async with self.read(pb.LogSubscription(selector=selector, options=options)) as batches:
            async for batch in batches:
                yield pb.ServiceLogsResponse(
                    lines=batch.lines, warnings=filter(None, [batch.error]), is_history=batch.has_more_history
                )
        if options.follow:
            warning = "incomplete log stream: without a leader, only tasks that run here already are followed"
            yield pb.ServiceLogsResponse(warnings=[warning], is_incomplete=True)


def ended_tasks_warning(view: Tables, machines: Iterable[TaskMachine]) -> str:
    """Names this node's tasks that have ended unknown to `view`; empty if there are none."""
    ends = []
    for machine in machines:
        stored = view.tasks.get(machine.task.id)
        if stored is None or taskstate.is_terminal(stored.status.state):
            continue
        if taskstate.is_to_run(machine.desired) and (end := _describe_end(machine, stored)):
            ends.append(f"{_name(stored)} ({end})")
    if not ends:
        return ""
    return f"Tasks have ended on this manager meanwhile: {first_few(sorted(ends), TASKS_LISTED_MAX)}."


def _describe_end(machine: TaskMachine, stored: pb.Task) -> str:
    """Says how the task has last ended, and whether it runs again; empty unless `stored` misses that."""
    if machine.has_ended:
        return machine.status.err or "exit code 0"
    if (crash := machine.unreported_crash) is not None:
        return f"{crash.error or 'exit code 0'}; about to be restarted"
    restarts = machine.status.restarts_in_place
    if restarts.crashed_at[-1:] != stored.status.restarts_in_place.crashed_at[-1:]:
        return f"{restarts.last_error}; restarted"
    return ""


def _name(task: pb.Task) -> str:
    return f"{task.service_name}.{taskstate.place_of(task)}"
