"""`service wait` and `stack wait`: the wait that a command with `--detach` has left out."""

import math
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.modes import is_job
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
from swarmlet.rules.rollouts.records import newest_rollout
from swarmlet.store.authors import CONTROLLER

_POLL_SECONDS = 0.25


class _History(NamedTuple):
    service: pb.Service
    revisions: list[pb.ServiceRevision]
    """The oldest first; at least one."""


def wait_for_stack(client: Client, name: str, flags: Mapping[str, Any], result: CommandResult) -> None:
    """Waits for all services of the stack. Raises CliError, also if a command has not reached them all.

    That includes services that the last files lack: a stack may be deployed from several, one after another.
    """
    record = _ended_command(client, name, flags["wait_timeout"])
    work = record.work
    histories = _histories_of(client, client.find(pb.Service, stack_filter(name)))
    if not histories:
        raise CliError(f"nothing found in stack: {name}")
    others = [
        f'{describe_work(command)} has not finished, so services may lack its changes: see "swarmlet status"'
        for command in unfinished(work)[-1:]
    ]
    undone = {
        history.service.spec.name: _undone_error(work)
        for history in histories
        if _was_undone(history, record) or _was_rolled_back_automatically(history, work)
    }
    _wait(client, histories, flags, result, undone, others)


def wait_for_detached(
    client: Client, services: Sequence[pb.Service], flags: Mapping[str, Any], result: CommandResult
) -> None:
    """Waits for the last change of each service. Raises CliError for those that fail."""
    histories, undone = _histories_of(client, services), {}
    for history in histories:
        service = history.service
        if stack := service.spec.labels.get(STACK_LABEL):
            record = _command_of(client, stack)
            if _was_undone(history, record) and not _is_amended(service):
                undone[service.spec.name] = _undone_error(record.work)
    _wait(client, histories, flags, result, undone)


def _wait(
    client: Client,
    histories: Sequence[_History],
    flags: Mapping[str, Any],
    result: CommandResult,
    undone: Mapping[str, str],
    others: Sequence[str] = (),
) -> None:
    """Waits for the services. `undone` has an error for those that fail even if they converge, by name."""
    try:
        wait_for_goals(
            client,
            [Goal(history.service, is_detached=True) for history in histories],
            timeout=flags["wait_timeout"],
            quiet=flags["quiet"],
            result=result,
            others=[*others, *dict.fromkeys(undone.values())],
            awaits_start=is_of_project(histories[0].revisions),
        )
    finally:
        for name in undone.keys() & result.names("converged"):
            result.services[name].outcome = "rolled_back"


def _histories_of(client: Client, services: Sequence[pb.Service]) -> list[_History]:
    histories = []
    for service in services:
        response = client.read(client.control.ListRevisions, pb.ListRevisionsRequest(reference=service.id))
        histories.append(_History(service, [*response.revisions]))
    return histories


def _command_of(client: Client, stack: str) -> pb.GetWorkResponse:
    """Returns the record of the stack's last command, with the managers' time."""
    return client.read(client.control.GetWork, pb.GetWorkRequest(name=stack_subject(stack)))


def _ended_command(client: Client, stack: str, timeout: WaitTimeout | None) -> pb.GetWorkResponse:
    """Like `_command_of`, but waits for the command's end until the timeout."""
    deadline = time.monotonic() + (math.inf if timeout is None else timeout.seconds)
    while True:
        record = _command_of(client, stack)
        if not is_alive(record.work, record.time.seconds) or time.monotonic() >= deadline:
            return record
        time.sleep(_POLL_SECONDS)


def _was_undone(history: _History, record: pb.GetWorkResponse) -> bool:
    """Whether the service has been rolled back during the recorded command, which is no rollback itself."""
    last, work = history.revisions[-1], record.work
    # The command's end is the last change of its record.
    end_ns = math.inf if is_alive(work, record.time.seconds) else work.updated_at.ToNanoseconds()
    is_during = _is_after_start(last, work) and last.created_at.ToNanoseconds() <= end_ns
    return last.is_rollback and is_during and not work.spec.kind.endswith("rollback")


def _was_rolled_back_automatically(history: _History, work: pb.Work) -> bool:
    """Whether the swarm has undone the recorded deployment. Scaling clears the update status that says so."""
    *earlier, last = history.revisions
    is_deployed = bool(work.id and earlier and earlier[-1].deployment.id)
    is_automatic = last.is_rollback and last.author.kind == CONTROLLER
    return is_deployed and is_automatic and _is_after_start(earlier[-1], work)


def _is_amended(service: pb.Service) -> bool:
    """Whether the service was scaled or updated after its rollback, without getting a revision."""
    if not service.HasField("previous_spec"):
        # An automatic rollback leaves none, and `--rollback-on-failure` clears its status.
        return False
    has_lost_status = not is_job(service.spec.mode) and service.update_status.state not in ROLLED_BACK
    return has_lost_status or newest_rollout(service).cause == pb.ROLLOUT_CAUSE_SCALE


def _is_after_start(revision: pb.ServiceRevision, work: pb.Work) -> bool:
    return revision.created_at.ToNanoseconds() >= work.created_at.ToNanoseconds()


def _undone_error(work: pb.Work) -> str:
    stack = work.spec.name.removeprefix(stack_subject(""))
    return f'{describe_work(work)} has failed, and changes were undone: see "swarmlet stack history {stack}"'
