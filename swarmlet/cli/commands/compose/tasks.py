"""`compose exec`, `run` and `cp`: what `service exec` and `run` do, with Compose's names and defaults."""

import os
import stat
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Mapping
from typing import IO, Any

import click

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.cli.commands.compose import project
from swarmlet.cli.commands.compose.flags import accepted, pull_flag, registry_auth_flag
from swarmlet.cli.commands.service.exec import ENTRYPOINT, FLAGS, Connection, exec_spec
from swarmlet.cli.framework.command import BoolFlag, Command, Flag
from swarmlet.cli.framework.completion import by_position, files
from swarmlet.cli.framework.flags import allow_flag, quiet_flag, together
from swarmlet.cli.values import parse_uint
from swarmlet.cli.wait.timeout import wait_timeout_flag
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
lazy from swarmlet.cli.commands.compose.edits import warn_of_edits
lazy from swarmlet.cli.commands.compose.run import run_once

# Both scripts take the source and the destination, and run in the task or locally.
# Only the source's name is unpacked.
# A file that is mounted by itself cannot be replaced, only rewritten.
# With a CDPATH, cd may enter another folder, and prints its name into the archive.
_PACK = 'CDPATH= cd -- "$(dirname -- "$1")" && tar cf - "./$(basename -- "$1")"'
_UNPACK = """name=$(basename -- "$1")
if [ "$name" = . ]; then mkdir -p -- "$2" && exec tar xof - -C "$2"; fi
if [ -d "$2" ]; then exec tar xof - -C "$2" "./$name"; fi
new=$(mktemp -d -- "$2.XXXXXX" 2>/dev/null || mktemp -d) && trap 'rm -rf -- "$new"' EXIT &&
tar xof - -C "$new" "./$name" || exit
if [ -f "$2" ] && [ -f "$new/$name" ]
then mv -f -- "$new/$name" "$2" 2>/dev/null || cat -- "$new/$name" >"$2"
else mv -- "$new/$name" "$2"; fi
"""

_COMMAND: dict[str, Any] = {"cls": Command, "interspersed": False, "completes": by_position(project.complete)}
_LIST: dict[str, Any] = {"multiple": True, "metavar": "list"}
_index_flag = click.option("--index", type=Flag("uint", parse_uint), help="The number of the replica")
_flags = together(
    FLAGS,
    BoolFlag.option("-i", "--interactive", default=True, help="Keep STDIN open (default true)"),
    BoolFlag.option("-T", "--no-tty", "--no-TTY", "no_tty", help="No pseudo-TTY, also at a terminal"),
    BoolFlag.option("-t", "--tty", default=None, hidden=True, help="A terminal gets a TTY by default"),
)


@click.command("exec", usage="[OPTIONS] SERVICE COMMAND [ARG...]", **_COMMAND)
@BoolFlag.option("-d", "--detach", help="Detached mode: run command in the background")
@_index_flag
@_flags
@click.pass_obj
def exec_command(options: GlobalOptions, /, args: tuple[str, ...], detach: bool, **flags: Any) -> int:
    """Execute a command in a running task of a service"""
    client = options.connect()
    spec = exec_spec(args[1 + (args[1] == "--") :], _with_tty(flags), detach=detach)
    # Without a majority, the daemon's refusal names the engine's command for this task.
    task_id = _running(options.connect_even_if_stale(), args[0], flags["index"])[0]
    return Connection(client, pb.ExecRequest(reference=task_id, spec=spec)).run()


@click.command("run", usage="[OPTIONS] SERVICE [COMMAND] [ARG...]", **_COMMAND)
@allow_flag
@BoolFlag.option("--build", help="Fail if the image cannot be built, instead of running the deployed one")
@click.option("--cap-add", help="Add Linux capabilities", **_LIST)
@click.option("--cap-drop", help="Drop Linux capabilities", **_LIST)
@ENTRYPOINT
@click.option("--env-from-file", hidden=True, help="The same as --env-file", **_LIST)
@click.option("-l", "--label", help="Add or override a label", **_LIST)
@BoolFlag.option("--no-deps", help="Do not start the services that it depends on")
@pull_flag
@quiet_flag
@BoolFlag.option("--quiet-build", hidden=True, help="The same as --quiet")
@accepted("--quiet-pull", "--rm")
@click.option(
    "-v", "--volume", help="Mount a volume, or read-only a file or folder of this computer", **_LIST
)
@wait_timeout_flag
@registry_auth_flag
@_flags
@click.pass_obj
def run(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> int:
    """Run a command in a one-off task of a service, as the files have it

    Builds its image, sends its files and starts its dependencies; the service itself stays as it is.
    The task is always removed. If it would be a second server on the data of a running service, it
    gets the data read-only, unless --allow-data-loss is given.
    """
    flags["env_file"] += flags["env_from_file"]
    return run_once(options.connect(), args, _with_tty(flags))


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
    keys = [argument.partition(":")[0] if ":" in argument.partition("/")[0] else "" for argument in args]
    paths = [
        argument.partition(":")[2] if key else argument for key, argument in zip(keys, args, strict=True)
    ]
    if bool(keys[0]) == bool(keys[1]) or {"", "-"}.intersection(paths):
        raise CliError("write SERVICE:PATH for one of the two, and a path of this computer for the other")
    client = options.connect()
    tasks = _running(client, keys[0] or keys[1], index)

    def execute(script: str, task_id: str, archive: IO[bytes]) -> None:
        """Runs the pack or unpack script in the task, or locally if `task_id` is empty."""
        command, is_input = ["sh", "-c", script, "cp", *paths], script == _UNPACK
        archive.seek(0)
        if task_id:
            request = pb.ExecRequest(reference=task_id, spec=pb.ExecSpec(command=command, stdin=is_input))
            status = Connection(client, request).run(archive)
        else:
            # Otherwise the tar of macOS adds a file ._NAME beside each one that has attributes.
            environment = {**os.environ, "COPYFILE_DISABLE": "1"}
            status = subprocess.call(
                command, stdin=archive, stdout=None if is_input else archive, env=environment
            )
        if status:
            raise CliError(f"cannot copy {args[0]} to {args[1]}: sh and tar ended with status {status}")

    with tempfile.TemporaryFile(buffering=0) as archive, tempfile.TemporaryFile(buffering=0) as plain:
        execute(_PACK, tasks[0] if keys[0] else "", archive)
        _without_special_modes(archive, plain)
        for task_id in tasks if keys[1] else [""]:
            execute(_UNPACK, task_id, plain)


def _with_tty(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the flags with "tty" resolved: on by default at a terminal, and off with --no-tty."""
    is_terminal = sys.stdin.isatty() and sys.stdout.isatty()
    has_tty = is_terminal if flags["tty"] is None else flags["tty"]
    return {**flags, "tty": has_tty and not flags["no_tty"]}


def _running(client: Client, key: str, index: int | None) -> list[str]:
    """Returns the ids of the service's running tasks, or of the one in slot `index`.

    Warns if the project's files differ from the service. Raises CliError if no task runs.
    """
    (service,) = project.services(client, project.name(), [key])
    tasks = client.find(pb.Task, pb.Filter(key="service", values=[service.id]))
    replicas = sorted((task for task in tasks if not task.one_off), key=lambda task: task.slot)
    task_ids = [task.id for task in replicas if is_running(task) and index in (None, task.slot)]
    if not task_ids:
        raise CliError(
            f'service {key}{f".{index}" if index else ""} is not running: see "swarmlet compose ps"'
        )
    if project.has_files():
        warn_of_edits(client, [service])
    return task_ids


def _without_special_modes(archive: IO[bytes], copy: IO[bytes]) -> None:
    """Copies an archive without setuid and setgid bits, which tar keeps for root. Raises CliError."""
    archive.seek(0)
    try:
        with (
            tarfile.open(fileobj=archive, mode="r:") as source,
            tarfile.open(fileobj=copy, mode="w") as target,
        ):
            for member in source:
                member.mode &= ~(stat.S_ISUID | stat.S_ISGID)
                target.addfile(member, source.extractfile(member) if member.isreg() else None)
    except tarfile.TarError as error:
        raise CliError(f"cannot read what tar has written: {error}") from None
