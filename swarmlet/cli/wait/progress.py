"""Waits until services have converged, and shows their progress.

`wait_for_services` is called after a change by every command that does not `--detach`. One Watch
stream brings the events of all services; `convergence` says what they mean.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from swarmlet.api import pb
from swarmlet.cli.client import Client
from swarmlet.cli.errors import CliError, fail_with
from swarmlet.cli.output.screen import Display, display_for
from swarmlet.cli.requests import warn
from swarmlet.cli.wait.convergence import (
    LOOK_AGAIN_SECONDS,
    Convergence,
    GaveUp,
    NotConverged,
    Outlook,
    gave_up,
)
from swarmlet.cli.wait.published_ports import Publication
from swarmlet.cli.wait.task_progress import OneService, draw_service
from swarmlet.cli.wait.timeout import Patience, may_be_left

SLOW_LOOK_SECONDS = 0.02
"""If one evaluation takes longer, as with thousands of tasks, events are evaluated together."""
PUBLICATION_SECONDS = 0.1
"""The pause between checks whether the nodes have answered."""
SILENCE_SECONDS = 10.0
"""After this time without events, check whether there still is a leader."""
NODES_SECONDS = 2.0
"""The maximum age of the list of nodes."""


class Changes:
    """The events of some services, read by a thread so that countdowns and Ctrl-C need not wait."""

    def __init__(self, client: Client, service_ids: Sequence[str]) -> None:
        request = pb.WatchRequest(kinds=["service", "task"])
        if len(service_ids) == 1:
            request.service_id = service_ids[0]
        else:
            request.service_ids.extend(service_ids)
        self._stream = client.stream(client.control.Watch, lambda: request, may_be_stale=True)
        self._queue: queue.Queue[pb.WatchResponse | CliError] = queue.Queue(maxsize=1000)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        try:
            for response in self._stream:
                self._queue.put(response)
            self._queue.put(CliError("the daemon ended the stream"))
        except CliError as error:
            self._queue.put(error)

    def next(self, timeout_seconds: float, *, takes_all: bool = False) -> list[pb.WatchResponse]:
        """Waits for the next response; `takes_all` returns all that have arrived. Empty after the timeout.

        Raises CliError once the daemon is lost.
        """
        found: list[pb.WatchResponse] = []
        try:
            while not found or takes_all:
                item = self._queue.get(timeout=0 if found else timeout_seconds)
                if isinstance(item, CliError):
                    raise item
                found.append(item)
        except queue.Empty:
            pass
        return found

    def close(self) -> None:
        self._stream.cancel()


@dataclass
class Awaited:
    """A service that a command waits for, with the outcome."""

    convergence: Convergence
    is_changed: bool
    outlook: Outlook | None = None
    error: CliError | None = None
    publication: Publication | None = None
    """None until the tasks have converged."""
    is_over: bool = False

    @property
    def name(self) -> str:
        return self.convergence.name

    @property
    def has_come_up(self) -> bool:
        """Whether services that depend on it may start: its tasks are healthy, or complete if it is a job."""
        return self.outlook is not None and (self.is_over or self.outlook.all_up)


class Waiting:
    """The services that one command waits for. Used as a context manager.

    `see` is the command that shows their progress.
    """

    def __init__(self, client: Client, patience: Patience | None, *, see: str) -> None:
        self._client = client
        self._patience = patience or Patience()
        self._see = see
        self._nodes: Mapping[str, pb.Node] = {}
        self._nodes_at: float | None = None
        self._changes: Changes | None = None
        self._unknown_since = 0.0
        self._heard_at = 0.0
        self._is_slow = False
        self.services: dict[str, Awaited] = {}
        """By id."""

    def __enter__(self) -> Waiting:
        return self

    def __exit__(self, *_: object) -> None:
        if self._changes is not None:
            self._changes.close()

    def add(self, change: pb.Service, *, is_changed: bool = True, must_complete: bool = False) -> Awaited:
        """`change` is the service as the cluster answered: its version and that of its spec count."""
        convergence = Convergence(
            change, self._patience, self._list_nodes, is_changed=is_changed, must_complete=must_complete
        )
        awaited = self.services[change.id] = Awaited(convergence, is_changed)
        if self._changes is not None:
            self._changes.close()
            self._changes = None
        return awaited

    def until(self, is_enough: Callable[[], bool], draw: Callable[[Awaited], None]) -> None:
        """Follows the services until `is_enough`, and calls `draw` for each that has news.

        A service that will not converge gets its `error`, and the others are still followed. Raises
        CliError when the daemon or the leader is lost for longer than the user's timeout.
        """
        pause = 0.0
        while not is_enough():
            try:
                self._follow(pause)
                pause = self._look(draw)
            except CliError as error:
                text = f"{error}\nThe change continues in the cluster: see `swarmlet {self._see}`"
                raise CliError(text) from None

    def _follow(self, pause_seconds: float) -> None:
        now = time.monotonic()
        if self._changes is None:
            left = [key for key, each in self.services.items() if not each.is_over]
            self._changes = Changes(self._client, left)
            self._heard_at = self._unknown_since = now
        responses = self._changes.next(pause_seconds or LOOK_AGAIN_SECONDS, takes_all=self._is_slow)
        if responses:
            self._heard_at = now
        elif now - self._heard_at > SILENCE_SECONDS:
            # A manager that has lost the others still sends what it knows, and then nothing.
            self._client.read(self._client.control.ReadIndex, pb.ReadIndexRequest())
            self._heard_at = time.monotonic()
        following = [each for each in self.services.values() if not each.is_over]
        for response in responses:
            if response.snapshot:
                self._unknown_since = now
                for each in following:
                    each.convergence.forget()
            for event in response.events:
                self._tell(event)

    def _tell(self, event: pb.WatchEvent) -> None:
        concerned = event.object.task.service_id or event.object.service.id
        awaited = self.services.get(concerned)
        if awaited is None or awaited.is_over:
            return
        try:
            awaited.convergence.take(event)
        except NotConverged as error:
            awaited.error = error

    def _look(self, draw: Callable[[Awaited], None]) -> float:
        """Evaluates unfinished services; returns the seconds until a result may change without an event."""
        now = time.monotonic()
        pause = LOOK_AGAIN_SECONDS
        for awaited in self.services.values():
            if awaited.is_over:
                continue
            try:
                pause = min(pause, self._judge(awaited, now))
            except NotConverged as error:
                awaited.error = error
            awaited.is_over |= awaited.error is not None
            draw(awaited)
        self._is_slow = time.monotonic() - now > SLOW_LOOK_SECONDS
        return pause

    def _judge(self, awaited: Awaited, now: float) -> float:
        """Updates the service's outlook; returns the seconds until the next update. Raises NotConverged."""
        if awaited.error is not None:
            return LOOK_AGAIN_SECONDS
        if awaited.publication is None:
            if not awaited.convergence.is_known:
                if now - self._unknown_since > self._client.timeout_seconds:
                    raise NotConverged(f"service {awaited.name} not found")
                return LOOK_AGAIN_SECONDS
            is_first = awaited.outlook is None
            awaited.outlook = outlook = awaited.convergence.look(now)
            if not outlook.is_over:
                return outlook.look_again_seconds
            if is_first and not awaited.is_changed:
                awaited.is_over = True
                return LOOK_AGAIN_SECONDS
            awaited.publication = Publication(self._client, outlook.service, outlook.running_seconds)
        assert awaited.outlook is not None
        # Read once, since its thread may end at any time.
        awaited.is_over = awaited.outlook.is_over = awaited.publication.is_over
        awaited.outlook.unpublished = awaited.publication.missing
        awaited.error = awaited.publication.error if awaited.is_over else None
        return PUBLICATION_SECONDS

    def conclude(self, others: Iterable[str] = ()) -> None:
        """Prints the warnings. Raises one CliError for all services that did not converge, and `others`."""
        for awaited in self.services.values():
            warn(awaited.publication.warnings if awaited.publication else ())
        errors = [each.error for each in self.services.values() if each.error is not None]
        slow = [error for error in errors if isinstance(error, GaveUp)]
        failed = [str(error) for error in errors if not isinstance(error, GaveUp)]
        fail_with([*failed, *([gave_up(slow, self._see)] if slow else []), *others])

    def _list_nodes(self) -> Mapping[str, pb.Node]:
        now = time.monotonic()
        if self._nodes_at is None or now - self._nodes_at > NODES_SECONDS:
            found = self._client.find(pb.Node)
            self._nodes, self._nodes_at = {node.id: node for node in found}, now
        return self._nodes


def wait_for_services(
    client: Client,
    changes: Sequence[pb.Service],
    *,
    patience: Patience | None,
    quiet: bool = False,
) -> None:
    """Returns when all have converged. `changes` are the services as the cluster answered.

    Raises CliError with the reasons of those that do not converge, and ends the command
    with status 130 when the user stops waiting (Ctrl-C).
    """
    if not changes:
        return
    see = "service ps " + " ".join(change.spec.name or change.id for change in changes)
    display = display_for(quiet=quiet)
    draw = drawing(display, is_alone=len(changes) == 1)
    with may_be_left(see), Waiting(client, patience, see=see) as waiting:
        for change in changes:
            waiting.add(change)
        try:
            waiting.until(lambda: all(each.is_over for each in waiting.services.values()), draw)
        finally:
            display.close()
        waiting.conclude()


def drawing(display: Display, *, is_alone: bool) -> Callable[[Awaited], None]:
    """What to call with a service after each look at it."""
    if is_alone:
        one = OneService(display)
        return lambda awaited: one.draw(awaited.outlook) if awaited.outlook and not awaited.error else None
    drawn: set[str] = set()

    def draw(awaited: Awaited) -> None:
        # Services that were not changed, and are well, are not shown.
        if awaited.outlook is None or (
            awaited.is_over and not awaited.is_changed and awaited.name not in drawn
        ):
            return
        drawn.add(awaited.name)
        if awaited.error is not None:
            display.settle(awaited.name, "not converged")
        else:
            draw_service(display, awaited.name, awaited.outlook)

    return draw
