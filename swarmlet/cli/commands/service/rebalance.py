"""`swarmlet service rebalance`: requests a rebalance, and reports which tasks move and which stay.

Standard output has only the names of the services, for scripts. A terminal shows the moves instead.
"""

import sys
from collections.abc import Iterator, Sequence

import click

from swarmlet.cli.framework.command import BoolFlag, Command
from swarmlet.cli.framework.completion import names
from swarmlet.cli.wait.timeout import may_be_left
from swarmlet.client.errors import CliError, fail_with, failures_of
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import hostnames, warn
from swarmlet.util.plurals import counted
lazy from swarmlet.api import pb
lazy from swarmlet.api.taskstate import is_ready, is_running
lazy from swarmlet.client.client import Client
lazy from swarmlet.client.losses import Warnings
lazy from swarmlet.placement.overlap import rebalance_warnings


@click.command("rebalance", cls=Command, usage="[OPTIONS] [SERVICE...]", completes=names("services"))
@BoolFlag.option("-d", "--detach", help="Exit at once, instead of waiting for the moves")
@click.pass_obj
def rebalance(options: GlobalOptions, args: tuple[str, ...], detach: bool) -> None:
    """Spread the tasks of replicated services over the nodes

    Without arguments those of all services. First each service is spread, and then tasks move from the
    fullest nodes to the emptiest, also those of services with one replica. Such a service stops for a
    moment, unless its update order is start-first. Tasks with data stay where they are.
    """
    client = options.connect()
    services = client.find(pb.Service)
    replicated = [
        candidate for candidate in services if candidate.spec.mode.WhichOneof("mode") == "replicated"
    ]
    id_prefixes = tuple(set(args).difference(candidate.spec.name for candidate in services))
    named = [
        candidate
        for candidate in replicated
        if candidate.spec.name in args or candidate.id.startswith(id_prefixes)
    ]
    _announce_stops(named if args else replicated)
    requested: list[pb.Service] = []

    def request(reference: str) -> None:
        requested.append(client.update(pb.Service, reference, rebalance=True).service)
        if detach or not sys.stdout.isatty():
            click.echo(reference)

    errors = failures_of(request, args or [candidate.spec.name for candidate in replicated])
    if requested and not detach:
        errors += _wait(client, requested)
    fail_with(errors)


def _announce_stops(services: Sequence[pb.Service]) -> None:
    """Names the services that a move would interrupt. Raises CliError if a user at a terminal declines."""
    if warnings := rebalance_warnings(service.spec for service in services):
        Warnings().give(warnings, asks=True)


def _wait(client: Client, requested: Sequence[pb.Service]) -> list[str]:
    """Waits for the rebalance, printing each move and why other tasks stay. Returns the failures."""
    progress = _Progress(requested, hostnames(client))
    with may_be_left("service ps SERVICE"):
        for response in client.stream(
            client.control.Watch, lambda: pb.WatchRequest(kinds=["service", "task"])
        ):
            progress.apply(response)
            if response.continues:
                continue
            warn(progress.new_moves())
            if progress.has_ended:
                break
        else:
            raise CliError('the connection was lost; the rebalance goes on: see "swarmlet service ps"')
    results = progress.results()
    warn(f"{result.reason}." for result in results if result.reason and not result.has_failed)
    summary = f"Moved {counted(len(progress.moved), 'task')}."
    if not any(result.reason for result in results):
        summary += " No other move of these services would make the nodes more even."
    warn([summary])
    return [result.reason for result in results if result.has_failed]


class _Progress:
    """Tracks a rebalance through the watch events of its services and their tasks."""

    def __init__(self, requested: Sequence[pb.Service], hosts: dict[str, str]) -> None:
        self._requested = {service.id: service for service in requested}
        self._hosts = hosts
        self._services: dict[str, pb.Service] = {}
        self._tasks: dict[str, pb.Task] = {}
        self._arriving: dict[str, pb.Task] = {}
        self._is_continued = False
        self.moved: set[str] = set()
        """The ids of the tasks that have taken over."""

    def apply(self, response: pb.WatchResponse) -> None:
        if response.snapshot and not self._is_continued:
            self._services.clear()
        self._is_continued = response.continues
        for event in response.events:
            service, task = event.object.service, event.object.task
            if service.id in self._requested:
                self._services[service.id] = service
                if event.kind == pb.CHANGE_KIND_DELETE:
                    del self._services[service.id]
            elif task.service_id in self._requested:
                self._tasks[task.id] = task
                requested_at = self._requested[task.service_id].rebalance_asked
                if task.moves_from and task.created_at.ToNanoseconds() >= requested_at.ToNanoseconds():
                    self._arriving[task.id] = task

    def new_moves(self) -> Iterator[str]:
        """Yields a line for each task move that has completed since the last call."""
        for task in self._arriving.values():
            old = self._tasks.get(task.moves_from)
            if task.id in self.moved or not is_ready(task) or (old is not None and is_running(old)):
                continue
            self.moved.add(task.id)
            origin = "" if old is None else f" from {self._hosts.get(old.node_id, old.node_id)}"
            yield f"{task.name} has moved{origin} to {self._hosts.get(task.node_id, task.node_id)}."

    @property
    def has_ended(self) -> bool:
        """Whether the leader has finished or reported a result for every requested service."""
        return all(
            service.version.index >= self._requested[service.id].version.index
            and (service.HasField("rebalance_result") or not service.HasField("rebalance_asked"))
            for service in self._services.values()
        )

    def results(self) -> list[pb.RebalanceResult]:
        return [
            service.rebalance_result for service in sorted(self._services.values(), key=lambda s: s.spec.name)
        ]
