"""`compose exec` and `run`: what `service exec` and `run` do, with Compose's names and defaults."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.api.features import PROJECT_FOLDERS_LEVEL, require_feature
from swarmlet.api.storage import storages
from swarmlet.api.taskstate import is_running, is_terminal
from swarmlet.api.writers import allows_writers
from swarmlet.cli.client import Client
from swarmlet.cli.commands.compose import project
from swarmlet.cli.commands.service.exec import ENTRYPOINT, FLAGS, Connection, exec_spec, run_request
from swarmlet.cli.errors import CliError
from swarmlet.cli.framework.command import BoolFlag, Command, Flag
from swarmlet.cli.framework.completion import by_position
from swarmlet.cli.framework.flags import together
from swarmlet.cli.losses import ALLOW_FLAG, allow_flag
from swarmlet.cli.options import GlobalOptions
from swarmlet.cli.requests import warn
from swarmlet.cli.values import parse_uint

_COMMAND: dict[str, Any] = {"cls": Command, "interspersed": False, "completes": by_position(project.complete)}
_flags = together(
    FLAGS,
    BoolFlag.option("-i", "--interactive", default=True, help="Keep STDIN open (default true)"),
    BoolFlag.option("-T", "--no-tty", "--no-TTY", "no_tty", help="No pseudo-TTY, also at a terminal"),
    BoolFlag.option("-t", "--tty", hidden=True),
)


@click.command("exec", usage="[OPTIONS] SERVICE COMMAND [ARG...]", **_COMMAND)
@BoolFlag.option("-d", "--detach", help="Detached mode: run command in the background")
@click.option("--index", type=Flag("uint", parse_uint), help="The number of the replica")
@_flags
@click.pass_obj
def exec_command(options: GlobalOptions, /, args: tuple[str, ...], detach: bool, **given: Any) -> int:
    """Execute a command in a running task of a service"""
    client, index = options.connect(), given["index"]
    spec = exec_spec(args[1 + (args[1] == "--") :], _with_tty(given), detach=detach)
    running = [t.id for t in _tasks(client, args[0])[1] if is_running(t) and index in (None, t.slot)]
    if not running:
        raise CliError(f'{args[0]}{f".{index}" if index else ""} is not running: see "swarmlet compose ps"')
    return Connection(client, pb.ExecRequest(reference=running[0], spec=spec)).run()


@click.command("run", usage="[OPTIONS] SERVICE [COMMAND] [ARG...]", **_COMMAND)
@allow_flag
@ENTRYPOINT
@BoolFlag.option("--no-deps", hidden=True)
@BoolFlag.option("--rm", hidden=True)
@_flags
@click.pass_obj
def run(options: GlobalOptions, /, args: tuple[str, ...], **given: Any) -> int:
    """Run a command in a one-off task of a service, as it is deployed

    The task is always removed, and starts no other service. While the service runs, the task
    gets its data read-only, unless --allow-data-loss is given.
    """
    client = options.connect()
    spec, tasks = _tasks(client, args[0])
    request = run_request([spec.name, *args[1:]], {**_with_tty(given), "node": ""})
    data = ", ".join(map(str, storages(spec.task_template)))
    if all(is_terminal(task.status.state) for task in tasks):
        if not request.spec.command and not request.entrypoint:
            request.spec.command.extend(spec.task_template.container_spec.args)
    elif data and not allows_writers(spec) and not given["allow_data_loss"]:
        require_feature("compose run", PROJECT_FOLDERS_LEVEL, client.get(pb.Cluster).feature_level)
        request.read_only_data = True
        hint = f'use "swarmlet compose exec", stop the service, or allow two writers with {ALLOW_FLAG}'
        warn([f"Read-only, because {spec.name} writes there: {data}. To write, {hint}"])
    return Connection(client, request).run()


def _with_tty(given: Mapping[str, Any]) -> dict[str, Any]:
    is_terminal = sys.stdin.isatty() and sys.stdout.isatty()
    return {**given, "tty": (given["tty"] or is_terminal) and not given["no_tty"]}


def _tasks(client: Client, key: str) -> tuple[pb.ServiceSpec, list[pb.Task]]:
    (service,) = project.services(client, project.name(), [key])
    tasks = client.find(pb.Task, pb.Filter(key="service", values=[service.id]))
    return service.spec, sorted((task for task in tasks if not task.one_off), key=lambda task: task.slot)
