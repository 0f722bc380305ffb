"""`service stats`: what tasks use, from all nodes in one table."""

import sys
import time
from collections.abc import Sequence

import click

from swarmlet.api import pb
from swarmlet.cli.framework.command import BoolFlag, Command
from swarmlet.cli.framework.completion import names
from swarmlet.cli.framework.flags import format_flag
from swarmlet.cli.output.formatting import write_rows
from swarmlet.cli.values import format_bytes, format_size, natural_key, short_id
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import hostnames, warn
from swarmlet.client.terminal import unescaped_stdout

_HEADERS = {
    "ID": "TASK ID",
    "Container": "TASK ID",
    "Name": "NAME",
    "Service": "SERVICE",
    "Node": "NODE",
    "CPUPerc": "CPU %",
    "MemUsage": "MEM USAGE / LIMIT",
    "MemPerc": "MEM %",
    "NetIO": "NET I/O",
    "BlockIO": "BLOCK I/O",
    "PIDs": "PIDS",
}
_DEFAULT_COLUMNS = [name for name in _HEADERS if name not in ("Container", "Service")]
_CLEAR = "\x1b[2J\x1b[H"
_REDRAW_SECONDS = 0.5
"""The minimum time between redraws. Nodes report once a second, each at its own moment."""
SILENT_TIMEOUT_SECONDS = 10.0
"""A node's tasks leave the table after this time without a report."""


@click.command("stats", cls=Command, usage="[OPTIONS] [SERVICE|TASK...]", completes=names("services"))
@format_flag
@BoolFlag.option("--no-stream", help="Disable streaming stats and only pull the first result")
@BoolFlag.option("--no-trunc", help="Do not truncate output")
@click.pass_obj
def stats(
    options: GlobalOptions,
    args: tuple[str, ...],
    template: str | None,
    no_stream: bool,
    no_trunc: bool,
) -> None:
    """Display a live stream of what running tasks use, on every node"""
    client = options.connect()
    hosts = hostnames(client)
    request = pb.ServiceStatsRequest(references=args, follow=not no_stream)
    tasks: dict[str, Sequence[pb.TaskStats]] = {}

    def draw() -> None:
        rows = [
            _stats_row(task, hosts.get(node_id, node_id), truncate=not no_trunc)
            for node_id, node_tasks in tasks.items()
            for task in node_tasks
        ]
        rows.sort(key=lambda row: natural_key(row["Name"]))
        write_rows(rows, _HEADERS, _DEFAULT_COLUMNS, template=template)

    drawn = 0.0
    heard_at: dict[str, float] = {}
    for response in client.stream(client.control.ServiceStats, lambda: request):
        warn(response.warnings)
        now = time.monotonic()
        node_id = response.stats.node_id
        is_new = bool(node_id) and node_id not in tasks
        if node_id:
            tasks[node_id], heard_at[node_id] = response.stats.tasks, now
        if request.follow and (is_new or now - drawn > _REDRAW_SECONDS):
            drawn = now
            for silent in [key for key, at in heard_at.items() if now - at > SILENT_TIMEOUT_SECONDS]:
                del tasks[silent], heard_at[silent]
            if sys.stdout.isatty():
                click.echo(_CLEAR, nl=False, file=unescaped_stdout())
            draw()
    if not request.follow:
        draw()


def _stats_row(task: pb.TaskStats, hostname: str, *, truncate: bool) -> dict[str, str]:
    identifier = short_id(task.task_id) if truncate else task.task_id
    limit = task.memory_limit_bytes
    return {
        "ID": identifier,
        "Container": identifier,
        "Name": task.name,
        "Service": task.name.rpartition(".")[0],
        "Node": hostname,
        "CPUPerc": f"{task.cpu_percent:.2f}%",
        "MemUsage": f"{format_bytes(task.memory_bytes)} / {format_bytes(limit)}",
        "MemPerc": f"{100 * task.memory_bytes / limit if limit else 0:.2f}%",
        "NetIO": f"{format_size(task.received_bytes, 3)} / {format_size(task.sent_bytes, 3)}",
        "BlockIO": f"{format_size(task.read_bytes, 3)} / {format_size(task.written_bytes, 3)}",
        "PIDs": str(task.pids),
    }
