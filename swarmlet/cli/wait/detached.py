"""`service wait` and `stack wait`: the wait that a command with `--detach` has left out."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

from swarmlet.api import pb
from swarmlet.api.updatestate import ROLLED_BACK
from swarmlet.cli.wait.progress import wait_for_goals
from swarmlet.cli.wait.result import CommandResult
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.requests import stack_filter
from swarmlet.control.resources.revisions import is_of_project
from swarmlet.convergence.goal import Goal
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.rules.commands.records import describe_work, is_alive, stack_subject, unfinished

_POLL_SECONDS = 0.25


def wait_for_stack(client: Client, name: str, flags: Mapping[str, Any], result: CommandResult) -> None:
    """Waits for all services of the stack. Raises CliError, also if a command has not reached them all."""
    work, was_running = _ended_command(client, name, flags["wait_timeout"])
    services = client.find(pb.Service, stack_filter(name))
    if not services:
        raise CliError(f"nothing found in stack: {name}")
    others = [
        f'{describe_work(record)} has not finished, so services may lack its changes: see "swarmlet status"'
        for record in unfinished(work)[-1:]
    ]
    if was_running and any(_was_undone(client, service, work) for service in services):
        others.append(
            f'{describe_work(work)} has failed, and was undone: see "swarmlet stack history {name}"'
        )
    wait_for_detached(client, services, flags, result, others)


def _was_undone(client: Client, service: pb.Service, work: pb.Work) -> bool:
    """Whether the service has been rolled back during the recorded command, which is no rollback itself."""
    revisions = client.read(
        client.control.ListRevisions, pb.ListRevisionsRequest(reference=service.id)
    ).revisions
    is_deploying = not work.spec.kind.endswith("rollback")
    is_recent = revisions[-1].created_at.ToNanoseconds() >= work.created_at.ToNanoseconds()
    return is_deploying and is_recent and revisions[-1].is_rollback


def _ended_command(client: Client, stack: str, timeout: WaitTimeout | None) -> tuple[pb.Work, bool]:
    """Waits for the stack's command until the timeout. Returns its record, and whether it was running."""
    was_running = False
    deadline = time.monotonic() + (math.inf if timeout is None else timeout.seconds)
    while True:
        response = client.read(client.control.GetWork, pb.GetWorkRequest(name=stack_subject(stack)))
        if not is_alive(response.work, response.time.seconds) or time.monotonic() >= deadline:
            return response.work, was_running
        was_running = True
        time.sleep(_POLL_SECONDS)


def wait_for_detached(
    client: Client,
    services: Sequence[pb.Service],
    flags: Mapping[str, Any],
    result: CommandResult,
    others: Sequence[str] = (),
) -> None:
    """Waits for the last change of each service. Raises CliError for those that fail, and `others`."""
    request = pb.ListRevisionsRequest(reference=services[0].id)
    wait_for_goals(
        client,
        [_goal_of(client, service) for service in services],
        timeout=flags["wait_timeout"],
        quiet=flags["quiet"],
        result=result,
        others=others,
        awaits_start=is_of_project([*client.read(client.control.ListRevisions, request).revisions]),
    )


def _goal_of(client: Client, service: pb.Service) -> Goal:
    """Returns the goal of the command that has changed the service last."""
    status, must_complete = service.update_status, service.dependencies.must_complete
    if not (status.failure and status.state in ROLLED_BACK):
        has_rolled = status.HasField("completed_at") or status.state == pb.UPDATE_STATE_HELD
        return Goal(service, must_complete=must_complete, has_rolled=has_rolled)
    # The command has asked for the version before the automatic rollback. Only its tasks still name it.
    tasks = client.find(pb.Task, pb.Filter(key="service", values=[service.id]))
    began_ns, version = status.started_at.ToNanoseconds(), service.spec_version.index
    versions = [task.spec_version.index for task in tasks if task.created_at.ToNanoseconds() >= began_ns]
    requested = deepcopy(service)
    requested.spec_version.index = min([version - 1, *versions])
    requested.ClearField("update_status")
    return Goal(requested, must_complete=must_complete)
