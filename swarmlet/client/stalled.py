"""Finds the services that do not run, for commands that wait for a whole swarm."""

from collections import defaultdict
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import awaits_ports, is_running
from swarmlet.client.client import Client
from swarmlet.rules.tasks.slot_tasks import Phase, group_slots, is_awaited


class Stalled(NamedTuple):
    name: str
    id: str
    task: pb.Task | None
    """The task that best says why."""


def not_running(client: Client) -> list[Stalled]:
    """Returns the services that lack tasks, or have some that have never been ready, by name.

    Jobs are ignored, and completed tasks do not count as missing.
    """
    tasks_of = defaultdict(list)
    for task in sorted(client.find(pb.Task), key=lambda task: task.created_at.ToNanoseconds()):
        if not task.one_off:
            tasks_of[task.service_id].append(task)
    stalled = []
    for service in client.find(pb.Service, status=True):
        tasks, status = tasks_of[service.id], service.service_status
        done = sum(slot.phase is Phase.DONE for slot in group_slots(tasks))
        unready = sum(is_running(task) and awaits_ports(task) for task in tasks)
        if status.running_tasks - unready + done < status.desired_tasks and not is_job(service.spec.mode):
            waiting = [task for task in tasks if is_awaited(task)]
            failed = [task for task in tasks if task.status.err]
            stalled.append(Stalled(service.spec.name, service.id, next(reversed(failed or waiting), None)))
    return sorted(stalled)
