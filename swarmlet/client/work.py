"""Keeps the swarm's record of a multi-step command: stored before its first change, renewed, then ended.

For example:

    with CommandRecord(client, "stack shop") as work:
        plan = ...
        work.begin()
        work.client.update(...)  # refused once a newer command has begun

"""

import shlex
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from typing import Any, Self

import click

from swarmlet.api import pb
from swarmlet.api.errors import Superseded
from swarmlet.client.client import Client
from swarmlet.client.errors import INTERRUPTED, CliError, DaemonError
from swarmlet.client.options import TYPED_WORDS
from swarmlet.client.terminal import one_line
from swarmlet.rules.commands.records import RENEWAL_SECONDS, describe_work, stack_subject, unfinished

_FINAL_UPDATE_TIMEOUT_SECONDS = 3.0
"""How long a failed or interrupted command tries to store that state in its record."""


class CommandRecord:
    """The client's side of a command record, used as a context manager.

    Create it before the command reads what it will change: of two commands, the one that created this object
    later wins. Leaving the block raises CliError if the command was superseded, whatever else has happened.
    """

    def __init__(
        self, client: Client, subject: str, *, is_partial: bool = False, words: Sequence[str] = ()
    ) -> None:
        """Reads the subject's current record; nothing is stored before `begin`.

        `words` is the command line that resumes this command, if not the line that the user typed.
        """
        client.refuse_old_managers()
        self.client = copy(client)
        """The client for the command's changes, which are refused once the command is superseded."""
        self._unguarded_client = client
        self._options, typed = _typed_arguments()
        self._words = [*(words or typed)]
        kind = " ".join(words[:2] or click.get_current_context().command_path.split()[1:])
        self.spec = pb.WorkSpec(name=subject, kind=kind, is_partial=is_partial)
        self._earlier_record = client.read(client.control.GetWork, pb.GetWorkRequest(name=subject))
        self._has_begun = False
        self._has_ended = threading.Event()

    @classmethod
    def on_stack(cls, client: Client, stack: str, *, is_partial: bool = False) -> Self:
        """Returns a record for a command that changes the stack."""
        record = cls(client, stack_subject(stack), is_partial=is_partial)
        group = click.get_current_context().parent
        if group is not None and group.params.get("project_name") == "":
            # In another folder, the same words would mean another project.
            record._words[1:1] = ["-p", stack]
        return record

    @property
    def left(self) -> list[pb.Work]:
        """Returns the unfinished records of earlier runs of this kind of command, newest first."""
        return [
            record for record in unfinished(self._earlier_record.work) if record.spec.kind == self.spec.kind
        ]

    def begin(self, node_ids: Iterable[str] = (), *, is_quiet: bool = False) -> None:
        """Stores the record, and takes over from any older command. Raises CliError."""
        self._has_begun = True
        self.spec.command = shlex.join(["swarmlet", *self._words])
        self.spec.node_ids.extend(node_ids)
        request = pb.BeginWorkRequest(
            spec=self.spec, seen_id=self._earlier_record.work.id, started_at=self._earlier_record.time
        )
        response = self._unguarded_client.write(self._unguarded_client.control.BeginWork, request)
        self.client.work_id = response.id
        if response.HasField("overtaken") and not is_quiet:
            text = f"Taking over from {describe_work(response.overtaken)}, which has not finished"
            click.echo(one_line(text), err=True)
        threading.Thread(target=self._renew_until_ended, daemon=True).start()

    def update(self, **fields: Any) -> str:
        """Sends these fields of an UpdateWorkRequest. Raises CliError.

        Returns why a requested restart lease was refused, or else "".
        """
        return self._update(self._unguarded_client, **fields)

    def finish(self) -> None:
        """Marks the record finished. Raises CliError if the command was superseded, even after finishing."""
        self.update(state=pb.WORK_STATE_FINISHED)
        self._has_ended.set()

    def hand_on(self, seconds: int) -> None:
        """Stops renewing the record without ending it. Another process has `seconds` to take it over."""
        self._has_ended.set()
        self.update(lease_seconds=seconds)
        self.client.work_id = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        try:
            if error is None:
                self.finish()
            elif self._has_begun and isinstance(error, Exception | KeyboardInterrupt):
                self._stop(error)
        finally:
            self._has_ended.set()

    def _stop(self, error: BaseException) -> None:
        """Marks the record failed or interrupted. Raises CliError only if the command was superseded."""
        exited_on_interrupt = isinstance(error, click.exceptions.Exit) and error.exit_code == INTERRUPTED
        is_interrupted = exited_on_interrupt or isinstance(error, KeyboardInterrupt)
        short_timeout_client = copy(self._unguarded_client)
        short_timeout_client.timeout_seconds = min(
            short_timeout_client.timeout_seconds, _FINAL_UPDATE_TIMEOUT_SECONDS
        )
        try:
            self._update(
                short_timeout_client,
                state=pb.WORK_STATE_INTERRUPTED if is_interrupted else pb.WORK_STATE_FAILED,
            )
        except CliError as refusal:
            # Other errors can be ignored, because the record expires by itself.
            if is_superseded(refusal):
                raise refusal from None
        if is_interrupted and not self._has_ended.is_set():
            line = shlex.join(["swarmlet", *self._options, *self._words])
            click.echo(one_line(f"Interrupted. To finish, run: {line}"), err=True)

    def _update(self, client: Client, **fields: Any) -> str:
        """Sends `update`'s request through that client; does nothing if no record is stored."""
        if not self.client.work_id:
            return ""
        request = pb.UpdateWorkRequest(id=self.client.work_id, **fields)
        return client.write(client.control.UpdateWork, request).obstacle

    def _renew_until_ended(self) -> None:
        while not self._has_ended.wait(RENEWAL_SECONDS):
            # The command's own requests will get the same error, and report it.
            with suppress(CliError):
                self.update()


@contextmanager
def importing(client: Client) -> Iterator[Client]:
    """Records a `swarm import`, and yields the client for its changes."""
    with CommandRecord(client, "Docker's swarm") as record:
        record.begin()
        try:
            yield record.client
        except CliError:
            # The import has tried every object, and a second run would not create the ones that failed.
            record.finish()
            raise


def is_superseded(error: CliError) -> bool:
    return isinstance(error, DaemonError) and error.kind == Superseded.kind


def _typed_arguments() -> tuple[list[str], list[str]]:
    """Returns the global options of the running command, and its other words."""
    whole, of_group, *_ = click.get_current_context().meta.get(TYPED_WORDS, ([], []))
    start = len(whole) - len(of_group) - 1
    return whole[:start], whole[start:]
