"""`compose exec`, `run` and `cp`: what `service exec` and `run` do, with Compose's names and defaults."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Mapping
from typing import IO, Any

import click

from swarmlet.api import pb
from swarmlet.api.features import PROJECT_FOLDERS_LEVEL, require_feature
from swarmlet.api.taskstate import is_running, is_terminal
from swarmlet.cli.client import Client
from swarmlet.cli.commands.compose import project
from swarmlet.cli.commands.service.exec import ENTRYPOINT, FLAGS, Connection, exec_spec, run_request
from swarmlet.cli.errors import CliError
from swarmlet.cli.framework.command import BoolFlag, Command, Flag
from swarmlet.cli.framework.completion import by_position, files
from swarmlet.cli.framework.flags import together
from swarmlet.cli.losses import ALLOW_FLAG, allow_flag
from swarmlet.cli.options import GlobalOptions
from swarmlet.cli.requests import warn
from swarmlet.cli.values import parse_uint
from swarmlet.rules.storage import storages
from swarmlet.rules.writers import allows_writers

# Both get the source and the destination, and run in the task or here. Only the source's name is unpacked.
_PACK = 'cd -- "$(dirname -- "$1")" && tar cf - "./$(basename -- "$1")"'
_UNPACK = """name=$(basename -- "$1")
if [ "$name" = . ]; then mkdir -p -- "$2" && exec tar xof - -C "$2"; fi
if [ -d "$2" ]; then exec tar xof - -C "$2" "./$name"; fi
new=$(mktemp -d -- "$2.XXXXXX") && trap 'rm -rf -- "$new"' EXIT &&
tar xof - -C "$new" "./$name" && mv -- "$new/$name" "$2"
"""

_COMMAND: dict[str, Any] = {"cls": Command, "interspersed": False, "completes": by_position(project.complete)}
_index_flag = click.option("--index", type=Flag("uint", parse_uint), help="The number of the replica")
_flags = together(
    FLAGS,
    BoolFlag.option("-i", "--interactive", default=True, help="Keep STDIN open (default true)"),
    BoolFlag.option("-T", "--no-tty", "--no-TTY", "no_tty", help="No pseudo-TTY, also at a terminal"),
    BoolFlag.option(
        "-t", "--tty", hidden=True, help="Accepted as in Compose: a terminal gets a TTY by default"
    ),
)


@click.command("exec", usage="[OPTIONS] SERVICE COMMAND [ARG...]", **_COMMAND)
@BoolFlag.option("-d", "--detach", help="Detached mode: run command in the background")
@_index_flag
@_flags
@click.pass_obj
def exec_command(options: GlobalOptions, /, args: tuple[str, ...], detach: bool, **given: Any) -> int:
    """Execute a command in a running task of a service"""
    client = options.connect()
    spec = exec_spec(args[1 + (args[1] == "--") :], _with_tty(given), detach=detach)
    task_id = _running(client, args[0], given["index"])[0]
    return Connection(client, pb.ExecRequest(reference=task_id, spec=spec)).run()


@click.command("run", usage="[OPTIONS] SERVICE [COMMAND] [ARG...]", **_COMMAND)
@allow_flag
@ENTRYPOINT
@BoolFlag.option("--no-deps", hidden=True, help="Accepted as in Compose, and changes nothing")
@BoolFlag.option("--rm", hidden=True, help="Accepted as in Compose: the container is always removed")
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


@click.command(
    "cp",
    cls=Command,
    usage="[OPTIONS] SERVICE:SOURCE|SOURCE DESTINATION|SERVICE:DESTINATION",
    completes=files,
)
@_index_flag
@click.pass_obj
def cp(options: GlobalOptions, /, args: tuple[str, ...], index: int | None) -> None:
    """Copy a file or folder from a service's first task, or into all its tasks

    The image needs sh and tar. What is not copied into a volume is lost with the task.
    """
    keys = [each.partition(":")[0] if ":" in each.partition("/")[0] else "" for each in args]
    paths = [each.partition(":")[2] if key else each for key, each in zip(keys, args, strict=True)]
    if bool(keys[0]) == bool(keys[1]) or {"", "-"}.intersection(paths):
        raise CliError("write SERVICE:PATH for one of the two, and a path of this computer for the other")
    client = options.connect()
    tasks = _running(client, keys[0] or keys[1], index)

    def execute(script: str, task_id: str, archive: IO[bytes]) -> None:
        command, is_input = ["sh", "-c", script, "cp", *paths], script == _UNPACK
        archive.seek(0)
        if task_id:
            request = pb.ExecRequest(reference=task_id, spec=pb.ExecSpec(command=command, stdin=is_input))
            status = Connection(client, request).run(archive)
        else:
            status = subprocess.call(command, stdin=archive, stdout=None if is_input else archive)
        if status:
            raise CliError(f"cannot copy {args[0]} to {args[1]}: sh and tar ended with status {status}")

    with tempfile.TemporaryFile(buffering=0) as archive:
        execute(_PACK, tasks[0] if keys[0] else "", archive)
        for task_id in tasks if keys[1] else [""]:
            execute(_UNPACK, task_id, archive)


def _with_tty(given: Mapping[str, Any]) -> dict[str, Any]:
    is_terminal = sys.stdin.isatty() and sys.stdout.isatty()
    return {**given, "tty": (given["tty"] or is_terminal) and not given["no_tty"]}


def _tasks(client: Client, key: str) -> tuple[pb.ServiceSpec, list[pb.Task]]:
    (service,) = project.services(client, project.name(), [key])
    tasks = client.find(pb.Task, pb.Filter(key="service", values=[service.id]))
    return service.spec, sorted((task for task in tasks if not task.one_off), key=lambda task: task.slot)


def _running(client: Client, key: str, index: int | None) -> list[str]:
    """The ids of the service's running tasks. Raises CliError if there is none."""
    if found := [t.id for t in _tasks(client, key)[1] if is_running(t) and index in (None, t.slot)]:
        return found
    raise CliError(f'service {key}{f".{index}" if index else ""} is not running: see "swarmlet compose ps"')
