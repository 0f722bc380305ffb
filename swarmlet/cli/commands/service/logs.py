"""`service logs` and `stack logs`: the lines of tasks, each with the task and node it comes from."""

import sys
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from heapq import heappop, heappush
from itertools import chain
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.api.logposition import LogPosition
from swarmlet.api.taskstate import place_of
from swarmlet.cli.framework.command import BoolFlag, Command
from swarmlet.cli.framework.completion import names
from swarmlet.cli.framework.flags import together
from swarmlet.cli.output.tasks import Names
from swarmlet.cli.values import parse_moment, parse_uint, short_id
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, NotFound
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import stack_filter
from swarmlet.client.terminal import one_line

ALL_LINES = -1
SORTED_BYTES_MAX = 64 << 20
_LINE_BYTES = 500
"""The memory that a line takes besides its text."""
log_flags = together(
    BoolFlag.option("--details", help="Show extra details provided to logs"),
    BoolFlag.option("-f", "--follow", help="Follow log output"),
    BoolFlag.option("--no-resolve", help="Do not map IDs to Names in output"),
    BoolFlag.option("--no-task-ids", help="Do not include task IDs in output"),
    BoolFlag.option("--no-trunc", help="Do not truncate output"),
    BoolFlag.option("--raw", help="Do not neatly format logs"),
    click.option(
        "--since",
        metavar="string",
        help='Show logs since timestamp ("2013-01-02T13:23:37Z") or relative ("42m")',
    ),
    click.option(
        "-n",
        "--tail",
        metavar="string",
        default="all",
        help='Number of lines to show from the end of each task\'s log (default "all")',
    ),
    BoolFlag.option("-t", "--timestamps", help="Show timestamps"),
)


@click.command("logs", cls=Command, usage="[OPTIONS] SERVICE|TASK", completes=names("services"))
@log_flags
@click.pass_obj
def service_logs(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Fetch the logs of a service or task

    A task is named as `service ps` does, by its slot (web.1), or by its ID.
    """
    request = pb.ServiceLogsRequest(reference=args[0], options=log_options(flags))
    client = options.connect_even_if_stale()
    write_logs(client, request, flags, [_service_of(client, args[0])])


@click.command("logs", cls=Command, usage="[OPTIONS] STACK", completes=names("stacks"))
@log_flags
@click.pass_obj
def stack_logs(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Fetch the logs of a stack's services

    With --follow also of those that the stack gets later.
    """
    chosen = stack_filter(args[0])
    request = pb.ServiceLogsRequest(service_label=chosen.values[0], options=log_options(flags))
    client = options.connect_even_if_stale()
    services = client.find(pb.Service, chosen)
    if not services:
        raise CliError(f"nothing found in stack: {args[0]}")
    write_logs(client, request, flags, services)


def log_options(flags: Mapping[str, Any]) -> pb.LogOptions:
    """Builds the log options from the flags. Raises CliError for an invalid --tail or --since."""
    tail, since = flags["tail"], flags["since"]
    options = pb.LogOptions(
        follow=flags["follow"], stdout=True, stderr=True, tail=ALL_LINES, details=flags["details"]
    )
    flag = "--tail"
    try:
        if tail not in ("all", ""):
            options.tail = parse_uint(tail)
        flag = "--since"
        if since:
            options.since.FromDatetime(parse_moment(since, datetime.now(UTC)))
    except ValueError as error:
        raise CliError(f"invalid value for {flag}: {error}") from None
    return options


def write_logs(
    client: Client,
    request: pb.ServiceLogsRequest,
    flags: Mapping[str, Any],
    services: Sequence[pb.Service],
    only: Container[str] | None = None,
) -> None:
    """Streams and prints log lines, formatted by the flags, with prefixes aligned for `services`.

    `only` are the ids of the services whose lines are printed. Existing lines are sorted by time across all
    tasks; with `follow`, new lines are then printed as they arrive.

    When the leader that collects the lines is lost, the next one continues from there. Exits with status 1 if
    lines are missing. With `follow`, the lines of a node that has reconnected do not count as missing.
    """
    prefix = _prefixes(client, flags, services)
    position = LogPosition(request.options, datetime.now(UTC))
    has_begun = is_incomplete = False
    reported: set[str] = set()

    def send_request() -> pb.ServiceLogsRequest:
        """Returns the request for the next attempt, which resumes after the lines already received."""
        requested = pb.ServiceLogsRequest()
        requested.CopyFrom(request)
        if has_begun:
            requested.options.CopyFrom(position.resumed())
        return requested

    responses = client.stream(client.control.ServiceLogs, send_request, may_be_stale=True)

    def lines(*, history_only: bool = False) -> Iterator[pb.LogLine]:
        nonlocal has_begun, is_incomplete
        for response in responses:
            has_begun = True
            is_incomplete = response.is_incomplete
            for warning in response.warnings:
                if warning not in reported:
                    reported.add(warning)
                    click.echo(warning, err=True)
            yield from (
                line for line in position.new_of(response.lines) if only is None or line.service_id in only
            )
            if history_only and not response.is_history:
                return

    follows = request.options.follow
    for line in chain(by_time(lines(history_only=follows)), lines()):
        _write(line, prefix, flags)
    if is_incomplete or (reported and not follows):
        raise click.exceptions.Exit(1)


def by_time(lines: Iterable[pb.LogLine]) -> Iterator[pb.LogLine]:
    """Sorts lines by time, as far as they fit into memory.

    Lines that came before an error are yielded before it is raised.
    """
    waiting: list[tuple[int, int, pb.LogLine]] = []
    waiting_bytes = 0
    problem: Exception | None = None
    try:
        for number, line in enumerate(lines):
            heappush(waiting, (line.timestamp.ToNanoseconds(), number, line))
            waiting_bytes += len(line.data) + _LINE_BYTES
            while waiting_bytes > SORTED_BYTES_MAX:
                *_, earliest = heappop(waiting)
                waiting_bytes -= len(earliest.data) + _LINE_BYTES
                yield earliest
    except Exception as error:
        problem = error
    while waiting:
        yield heappop(waiting)[2]
    if problem is not None:
        raise problem


def _service_of(client: Client, reference: str) -> pb.Service:
    """The service that `reference` names, itself or by a task or slot. Raises CliError if there is none."""

    def get(desired: str) -> pb.Service | None:
        try:
            return client.get(pb.Service, desired)
        except NotFound:
            return None

    service = get(reference)
    if service is None and "." in reference:
        service = get(reference.partition(".")[0]) or get(reference.rpartition(".")[0])
    if service is None:
        try:
            task = client.get(pb.Task, reference)
        except NotFound:
            raise CliError(f"no such task or service: {reference}") from None
        # The tasks of a removed service may still exist.
        service = get(task.service_id) or pb.Service(id=task.service_id)
        service.spec.mode.replicated.replicas = task.slot
    return service


def _prefixes(
    client: Client, flags: Mapping[str, Any], services: Sequence[pb.Service]
) -> Callable[[pb.LogLine], str]:
    """Returns a function that gives a log line its "service.slot.task@node | " prefix."""
    if flags["raw"]:
        return lambda _line: ""
    names = Names() if flags["no_resolve"] else Names.fetch(client)
    width = max(len(f"{names.service(s.id)}.{s.spec.mode.replicated.replicas}") for s in services)
    prefix_cache: dict[tuple[str, str], str] = {}

    def slot_of(task_id: str) -> int | str:
        try:
            task = client.get(pb.Task, task_id)
        except NotFound:
            # It has been reaped; the line is still worth showing.
            return 0
        return place_of(task) if task.one_off else task.slot

    def prefix(line: pb.LogLine) -> str:
        nonlocal names
        key = (line.task_id, line.node_id)
        if key not in prefix_cache:
            is_named = line.service_id in names.services and line.node_id in names.nodes
            if not is_named and flags["follow"] and not flags["no_resolve"]:
                names = Names.fetch(client)
            name = f"{names.service(line.service_id)}.{slot_of(line.task_id)}"
            pad = " " * (width - len(name))
            if not flags["no_task_ids"]:
                name += f".{line.task_id if flags['no_trunc'] else short_id(line.task_id)}"
            prefix_cache[key] = f"{name}@{names.node(line.node_id)}{pad}    | "
        return prefix_cache[key]

    return prefix


def _write(line: pb.LogLine, prefix: Callable[[pb.LogLine], str], flags: Mapping[str, Any]) -> None:
    """Prints a log line to stdout or stderr, with its prefix and the requested timestamp and details."""
    out = sys.stderr if line.stream == pb.LOG_STREAM_STDERR else sys.stdout
    head = f"{_format_timestamp(line)} " if flags["timestamps"] else ""
    head += prefix(line)
    if flags["details"]:
        head += ",".join(f"{key}={value}" for key, value in sorted(line.details.items())) + " "
    end = b"\r" if flags["raw"] and line.has_carriage_return else b""
    click.echo(one_line(head).encode() + line.data + end, file=out)


def _format_timestamp(line: pb.LogLine) -> str:
    at = datetime.fromtimestamp(line.timestamp.seconds, UTC)
    return f"{at:%Y-%m-%dT%H:%M:%S}.{line.timestamp.nanos:09d}Z"
