"""Runs the probes and scripts of a restore in a task, from the leader."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.backups.databases.databases import Database, in_shell
from swarmlet.backups.databases.dump_text import ClientErrors
from swarmlet.control.agents import AgentCaller
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import is_serving

PROBE_SECONDS = 0.5
ANSWER_TIMEOUT_SECONDS = 180.0
"""For a database to start on its restored data."""
RESULT_BYTES_MAX = 4 << 20
CHUNK_BYTES = 256 << 10


class Result(NamedTuple):
    status: int
    output: bytes
    errors: ClientErrors


@dataclass
class TaskCommands:
    view: Tables
    agents: AgentCaller
    task: pb.Task

    async def run(
        self, command: Sequence[str], inputs: AsyncIterator[pb.ExecInput] | bytes | None = None
    ) -> Result:
        """Runs a command. One without input is a probe, and never raises; others raise FailedPrecondition."""
        node_id = self.task.node_id
        hostname = self.view.hostname(self.task.node_id)
        spec = pb.ExecSpec(command=command, stdin=inputs is not None)
        call = pb.AgentCall(exec=pb.ExecCall(task_id=self.task.id, spec=spec))
        messages = _input(inputs) if isinstance(inputs, bytes) else inputs
        output = bytearray()
        errors = ClientErrors()
        try:
            async with aclosing(self.agents.call(node_id, call, messages)) as responses:
                async for response in responses:
                    output += response.exec.stdout[: RESULT_BYTES_MAX - len(output)]
                    errors.feed(response.exec.stderr)
                    if response.exec.HasField("exit_code"):
                        errors.feed(b"\n")
                        return Result(response.exec.exit_code, bytes(output), errors)
        except SwarmletError as error:
            if inputs is not None:
                raise FailedPrecondition(f"node {hostname}: {error}") from error
        if inputs is None:
            # If the program has ended, its own output says why.
            return Result(1, b"", errors)
        raise FailedPrecondition(f"node {hostname} did not finish the command")

    async def query(self, script: str, statements: bytes = b"") -> bytes:
        """Returns the output of a database's script. Raises FailedPrecondition."""
        status, output, errors = await self.run(in_shell(script), statements)
        if status:
            name = self.task.service_name
            raise FailedPrecondition(f"a query of the new database of {name} failed{quoted(errors.end)}")
        return output

    async def until_passed(self, probes: Sequence[Sequence[str]], timeout_seconds: float) -> None:
        """Waits until each probe has succeeded, or the time is up."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_seconds):
                for probe in probes:
                    while (await self.run(probe)).status:  # noqa: ASYNC110 - only a probe can tell
                        await asyncio.sleep(PROBE_SECONDS)


def serving_tasks(view: Tables, service_id: str) -> list[pb.Task]:
    """Returns the service's tasks that run, the first replica first."""
    serving = (task for task in view.tasks.find("service", service_id) if is_serving(view, task))
    return sorted(serving, key=lambda task: (task.slot, task.node_id))


async def until_database_answers(
    view: Tables, agents: AgentCaller, service_id: str, database: Database
) -> str:
    """Waits until the service's database responds. Returns "" then, or the reason on a timeout."""
    stderr = ""
    with suppress(TimeoutError):
        async with asyncio.timeout(ANSWER_TIMEOUT_SECONDS):
            while view.services.get(service_id) is not None:
                for task in serving_tasks(view, service_id)[:1]:
                    status, _, errors = await TaskCommands(view, agents, task).run(in_shell(database.query))
                    if not status:
                        return ""
                    stderr = errors.end.decode(errors="replace").strip()
                await asyncio.sleep(PROBE_SECONDS)
    tasks = sorted(view.tasks.find("service", service_id), key=lambda task: task.created_at.ToNanoseconds())
    # The newest task may still be waiting to start, after the one that has failed.
    failures = [task.status.err for task in tasks[-2:] if task.status.err]
    return failures[-1] if failures else stderr or "its task has not started"


def quoted(output: bytes) -> str:
    """Formats a program's output as a message's suffix, after a colon and a line break; empty if blank."""
    text = output.decode(errors="replace").strip()
    return f":\n{text}" if text else ""


async def _input(data: bytes) -> AsyncIterator[pb.ExecInput]:
    """Yields the data as chunks of stdin, closes stdin, and keeps the stream open."""
    for start in range(0, len(data), CHUNK_BYTES):
        yield pb.ExecInput(stdin=data[start : start + CHUNK_BYTES])
    yield pb.ExecInput(stdin_closed=True)
    await asyncio.Future()
