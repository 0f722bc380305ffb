"""Tells the swarm of a command that has several steps: before its first change, while it runs, at its end.

    with CommandRecord(client, "stack shop") as work:
        plan = ...
        work.begin()
        work.client.update(...)  # refused once a newer command has begun

Below feature level 8 the swarm keeps no record, and the command runs without that protection.
"""

from __future__ import annotations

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
from swarmlet.rules.work import RENEWAL_SECONDS, describe_work, stack_subject, unfinished
from swarmlet.transport.ttrpc.blocking import StatusCode

_FAREWELL_SECONDS = 3.0
"""How long a command that has failed or was interrupted tries to say so."""


class CommandRecord:
    """Made before the command reads what it will change: of two commands, the one that was made later wins.

    Leaving the block raises CliError if the command was overtaken, whatever else has happened.
    """

    def __init__(
        self, client: Client, subject: str, *, is_partial: bool = False, words: Sequence[str] = ()
    ) -> None:
        """`words` are those of the command that finishes the work, if not the typed ones."""
        self.client = copy(client)
        """Its changes belong to this work."""
        self._plain = client
        self._options, typed = _typed()
        self._words = [*(words or typed)]
        kind = " ".join(words[:2] or click.get_current_context().command_path.split()[1:])
        self.spec = pb.WorkSpec(name=subject, kind=kind, is_partial=is_partial)
        self._seen = _read(client, subject)
        self._has_begun = False
        self._ended = threading.Event()

    @classmethod
    def on_stack(cls, client: Client, stack: str, *, is_partial: bool = False) -> Self:
        work = cls(client, stack_subject(stack), is_partial=is_partial)
        group = click.get_current_context().parent
        if group is not None and group.params.get("project_name") == "":
            # In another folder, the same words would mean another project.
            work._words[1:1] = ["-p", stack]
        return work

    @property
    def left(self) -> list[pb.Work]:
        """What earlier runs of this kind of command have left unfinished, the last first."""
        return [each for each in unfinished(self._seen.work) if each.spec.kind == self.spec.kind]

    def begin(self, node_ids: Iterable[str] = (), *, is_quiet: bool = False) -> None:
        """Stores the record, and takes over from any older command. Raises CliError."""
        self._has_begun = True
        if not self._seen.is_supported:
            return
        self.spec.command = shlex.join(["swarmlet", *self._words])
        self.spec.node_ids.extend(node_ids)
        request = pb.BeginWorkRequest(spec=self.spec, seen_id=self._seen.work.id, started_at=self._seen.time)
        response = self._plain.write(self._plain.control.BeginWork, request)
        self.client.work_id = response.id
        if response.HasField("overtaken") and not is_quiet:
            text = f"Taking over from {describe_work(response.overtaken)}, which has not finished"
            click.echo(one_line(text), err=True)
        threading.Thread(target=self._renew, daemon=True).start()

    def update(self, **fields: Any) -> str:
        """Sends these fields of an UpdateWorkRequest, and returns the obstacle, if any. Raises CliError."""
        return self._update(self._plain, **fields)

    def finish(self) -> None:
        """Notes that all changes are made. Raises CliError, at any later call too, if it was overtaken."""
        self.update(state=pb.WORK_STATE_FINISHED)
        self._ended.set()

    def hand_on(self, seconds: int) -> None:
        """Leaves the work running for another process, which has this long to take it over."""
        self._ended.set()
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
            self._ended.set()

    def _stop(self, error: BaseException) -> None:
        is_left = isinstance(error, click.exceptions.Exit) and error.exit_code == INTERRUPTED
        is_interrupted = is_left or isinstance(error, KeyboardInterrupt)
        hasty = copy(self._plain)
        hasty.timeout_seconds = min(hasty.timeout_seconds, _FAREWELL_SECONDS)
        try:
            self._update(hasty, state=pb.WORK_STATE_INTERRUPTED if is_interrupted else pb.WORK_STATE_FAILED)
        except CliError as refusal:
            # Otherwise the record expires by itself.
            if is_superseded(refusal):
                raise refusal from None
        if is_interrupted and not self._ended.is_set():
            line = shlex.join(["swarmlet", *self._options, *self._words])
            click.echo(one_line(f"Interrupted. To finish, run: {line}"), err=True)

    def _update(self, client: Client, **fields: Any) -> str:
        if not self.client.work_id:
            return ""
        request = pb.UpdateWorkRequest(id=self.client.work_id, **fields)
        return client.write(client.control.UpdateWork, request).obstacle

    def _renew(self) -> None:
        while not self._ended.wait(RENEWAL_SECONDS):
            # The command itself meets whatever is wrong.
            with suppress(CliError):
                self.update()


@contextmanager
def importing(client: Client) -> Iterator[Client]:
    """Records a `swarm import`, and yields the client for its changes."""
    with CommandRecord(client, "Docker's swarm") as work:
        work.begin()
        try:
            yield work.client
        except CliError:
            # It has tried every object, and names those that no second run would bring.
            work.finish()
            raise


def is_superseded(error: CliError) -> bool:
    return isinstance(error, DaemonError) and error.kind == Superseded.kind


def _read(client: Client, subject: str) -> pb.GetWorkResponse:
    try:
        return client.read(client.control.GetWork, pb.GetWorkRequest(name=subject))
    except DaemonError as error:
        if error.code is not StatusCode.UNIMPLEMENTED:
            raise
        return pb.GetWorkResponse()


def _typed() -> tuple[list[str], list[str]]:
    """Returns the global options of the running command, and its other words."""
    whole, of_group, *_ = click.get_current_context().meta.get(TYPED_WORDS, ([], []))
    start = len(whole) - len(of_group) - 1
    return whole[:start], whole[start:]
