"""`swarmlet stack`: deploy, list, show and remove what a Compose file describes."""

import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any
lazy from dataclasses import replace

import click

from swarmlet.cli.dry_run import check_dry_run_flags, dry_run_flags, result_flags
from swarmlet.cli.framework.command import BoolFlag, Flag, Group, Lazy
from swarmlet.cli.framework.completion import files, for_flag, names, words
from swarmlet.cli.framework.flags import (
    allow_flag,
    detach_flag,
    filter_flag,
    format_flag,
    list_flags,
    quiet_flag,
    task_flags,
    together,
)
from swarmlet.cli.output.formatting import echo, write_rows
from swarmlet.cli.values import natural_key, parse_uint
from swarmlet.cli.wait.timeout import wait_flags, wait_timeout_flag
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import count_stacks, filters_of, stack_filter, warn
from swarmlet.convergence.timeout import WaitTimeout
lazy from swarmlet.api import pb
lazy from swarmlet.api.errors import InvalidArgument
lazy from swarmlet.cli.commands.service.group import write_services
lazy from swarmlet.cli.commands.stack.deploy import RESOLUTIONS, carry_out, plan_stack, roll_back_stack
lazy from swarmlet.cli.commands.stack.history import write_history
lazy from swarmlet.cli.commands.stack.remove import remove_stacks
lazy from swarmlet.cli.output.tasks import write_tasks
lazy from swarmlet.cli.wait.detached import wait_for_stack
lazy from swarmlet.cli.wait.result import CommandResult, reporting
lazy from swarmlet.client.work import CommandRecord
lazy from swarmlet.compose import EXTENSION, host_settings
lazy from swarmlet.compose.convert import convert
lazy from swarmlet.compose.limits import read_file, read_stream
lazy from swarmlet.compose.output import write
lazy from swarmlet.compose.project import Project, Source, read, read_text
lazy from swarmlet.compose.up.checkout.git import head_commit
lazy from swarmlet.compose.up.loading.support import supported_keys
lazy from swarmlet.compose.validation import validate
lazy from swarmlet.control.validation.service_spec import validate_name
lazy from swarmlet.rules.commands.records import stack_subject

_STANDARD_INPUT = "-"
_FILES = click.option(
    "-c",
    "--compose-file",
    "files",
    multiple=True,
    metavar="strings",
    shell_complete=for_flag(files),
    help='Path to a Compose file, or "-" to read from stdin',
)

DEPLOY_HELP = """Deploy a new stack or update an existing stack

Example: swarmlet stack deploy -c stack.yml -c production.yml shop

Waits until all services run as the file says, unless --detach is given, and fails when one
does not. A service that depends on another with "condition: service_healthy" is created or
changed once that one is healthy, even with --detach.
"""
ROLLBACK_HELP = """Undo the last deployment in every service that it changed

Images, settings, files and secrets go back, in the order of the services' dependencies. Numbers
of replicas, data and backups stay, as do services that were added or that run once.
"""
change_flags = together(allow_flag, detach_flag, quiet_flag, wait_timeout_flag)
rollback_flags = together(
    change_flags,
    dry_run_flags,
    BoolFlag.option("--force", help="Also undo what was changed in these services since"),
    click.option("--steps", type=Flag("uint", parse_uint), default=1, help="Undo this many deployments"),
)
undo_flag = BoolFlag.option(
    "--rollback-on-failure", help="Undo the whole deployment if a service that it changes fails"
)

_complete = names("stacks")


@click.group(
    "stack",
    cls=Group,
    lazy={
        "logs": Lazy(
            "swarmlet.cli.commands.service.logs", "stack_logs", "Fetch the logs of a stack's services"
        )
    },
)
def stack() -> None:
    """Manage Swarm stacks"""


@stack.command("deploy", aliases=("up",), usage="[OPTIONS] STACK", completes=_complete, help=DEPLOY_HELP)
@BoolFlag.option("--build", help='Build the images of services that have "build", and push them to the nodes')
@_FILES
@BoolFlag.option("-d", "--detach", help="Exit immediately instead of waiting for the services to converge")
@result_flags
@BoolFlag.option("--force", help="Overwrite secrets and configs that were changed outside the stack")
@BoolFlag.option("--prune", help="Prune services that are no longer referenced")
@quiet_flag
@click.option(
    "--resolve-image",
    default="always",
    metavar="string",
    shell_complete=for_flag(words("always", "changed", "never")),
    help="Query the registry to resolve image digest and supported platforms "
    '("always", "changed", "never") (default "always")',
)
@undo_flag
@wait_timeout_flag
@BoolFlag.option("--with-registry-auth", help="Send registry authentication details to Swarm agents")
@click.pass_obj
def deploy(options: GlobalOptions, /, args: tuple[str, ...], files: tuple[str, ...], **flags: Any) -> None:
    check_deploy_flags(flags)
    with reporting(flags) as result:
        _deploy_files(options, _stack_name(args[0]), files, flags, result)


def check_deploy_flags(flags: Mapping[str, Any]) -> None:
    """Raises CliError for flags of `stack deploy` or `compose up` that exclude each other."""
    check_dry_run_flags(flags, has_result=True)
    if flags["rollback_on_failure"] and flags["detach"] and not flags.get("wait"):
        raise CliError("--rollback-on-failure has to wait for the result: leave out --detach")


def _deploy_files(
    options: GlobalOptions, name: str, files: Iterable[str], flags: Mapping[str, Any], result: CommandResult
) -> None:
    if flags["resolve_image"] not in RESOLUTIONS:
        raise CliError(f"Invalid option {flags['resolve_image']} for flag --resolve-image")
    try:
        # The names of its services begin with the stack's name.
        validate_name(name)
    except InvalidArgument as error:
        is_file = name.endswith((".yml", ".yaml"))
        hint = f'. Did you mean "swarmlet stack deploy -c {name} STACK"?' if is_file else ""
        raise CliError(f'invalid stack name: "{name}": {error}{hint}') from None
    sources, environment, directory = _sources(files)
    project = read(sources, environment, directory, read_file, with_builds=flags["build"])
    try:
        desired = convert(project, name)
        validate(project, desired)
    finally:
        warn([*project.warnings, *_compose_hints(project, options)])
    desired = replace(desired, commit=head_commit(directory))
    client = options.connect()
    with CommandRecord.on_stack(client, name) as record:
        carry_out(client, *plan_stack(client, desired, flags), flags, work=record, result=result)


@stack.command("rollback", usage="[OPTIONS] STACK", completes=_complete, help=ROLLBACK_HELP)
@rollback_flags
@click.pass_obj
def rollback(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    roll_back_stack(options.connect(), _stack_name(args[0]), flags)


@stack.command("wait", usage="[OPTIONS] STACK", completes=_complete)
@wait_flags
@click.pass_obj
def wait(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Wait for the last deployment of a stack, and fail if it fails"""
    with reporting(flags) as result:
        wait_for_stack(options.connect(), _stack_name(args[0]), flags, result)


@stack.command("history", usage="[OPTIONS] STACK", completes=_complete)
@format_flag
@click.pass_obj
def history(options: GlobalOptions, args: tuple[str, ...], template: str | None) -> None:
    """List the last deployments of a stack

    "swarmlet stack rollback --steps" with a row's number undoes that deployment and all later ones.
    """
    write_history(options.connect(), _stack_name(args[0]), template)


@stack.command("config")
@_FILES
@BoolFlag.option("--skip-interpolation", help="Skip interpolation and output only merged config")
def config(files: tuple[str, ...], skip_interpolation: bool) -> None:
    """Outputs the final config file, after doing merges and interpolations"""
    interpolated = not skip_interpolation
    project = read(*_sources(files), read_file, interpolated=interpolated)
    project.findings.check()
    warn(project.warnings)
    click.echo(write(project, interpolated=interpolated), nl=False)


@stack.command("ls")
@format_flag
@click.pass_obj
def ls(options: GlobalOptions, template: str | None) -> None:
    """List stacks"""
    counts = count_stacks(options.connect())
    rows = [{"Name": name, "Services": str(counts[name])} for name in sorted(counts, key=natural_key)]
    write_rows(rows, {"Name": "NAME", "Services": "SERVICES"}, template=template)


@stack.command("ps", usage="[OPTIONS] STACK", completes=_complete)
@filter_flag
@format_flag
@task_flags
@click.pass_obj
def ps(options: GlobalOptions, /, args: tuple[str, ...], filters: tuple[str, ...], **flags: Any) -> None:
    """List the tasks in the stack"""
    name = _stack_name(args[0])
    client = options.connect()
    tasks = client.find(pb.Task, *filters_of(filters), stack_filter(name))
    if not tasks:
        raise CliError(f"nothing found in stack: {name}")
    write_tasks(client, tasks, **flags)


@stack.command("services", usage="[OPTIONS] STACK", completes=_complete)
@list_flags
@click.pass_obj
def services(
    options: GlobalOptions,
    args: tuple[str, ...],
    filters: tuple[str, ...],
    template: str | None,
    quiet: bool,
) -> None:
    """List the services in the stack"""
    name = _stack_name(args[0])
    client = options.connect()
    stack_services = client.find(pb.Service, *filters_of(filters), stack_filter(name), status=not quiet)
    if stack_services:
        write_services(stack_services, template=template, quiet=quiet)
    else:
        echo(f"Nothing found in stack: {name}", err=True)


@stack.command("rm", aliases=("down",), usage="[OPTIONS] STACK [STACK...]", completes=_complete)
@BoolFlag.option("-d", "--detach", help="Do not wait for tasks to end, and keep the networks that they use")
@wait_timeout_flag
@click.pass_obj
def rm(options: GlobalOptions, args: tuple[str, ...], detach: bool, wait_timeout: WaitTimeout | None) -> None:
    """Remove one or more stacks"""
    names = [_stack_name(name) for name in args]
    client = options.connect()
    with ExitStack() as open_records:
        # Each stack's removal is resumed separately: the others may have been deployed again by then.
        records = {
            name: open_records.enter_context(
                CommandRecord(client, stack_subject(name), words=("stack", "rm", name))
            )
            for name in dict.fromkeys(names)
        }
        remove_stacks(client, records, wait_timeout, detach=detach)


def _compose_hints(project: Project, options: GlobalOptions) -> Iterator[str]:
    """Yields hints for settings that a stack ignores but `compose up` or the extension key supports."""
    if keys := supported_keys(project.findings.ignored):
        yield f'"swarmlet compose up" carries out what a stack ignores: {", ".join(keys)}'
    if keys := sorted(project.findings.ignored & host_settings.FIELDS.keys()):
        yield f"below a service's {EXTENSION}, a stack carries out: {', '.join(keys)}"
    if project.findings.relative_mounts and options.choose()[0].startswith("ssh://"):
        yield (
            f"the relative mounts {', '.join(sorted(project.findings.relative_mounts))} become paths of this "
            'computer, which the nodes may not have: "swarmlet compose up" sends such files to them'
        )


def _stack_name(text: str) -> str:
    """Returns the name unchanged. Raises CliError if it is blank."""
    if not text.strip(" \t\n'\""):
        raise CliError(f'invalid stack name: "{text}"')
    return text


def _sources(files: Iterable[str]) -> tuple[list[Source], Mapping[str, str], Path]:
    """Reads the Compose files; returns them, the environment, and the directory for relative paths."""
    names = [name for text in files for name in text.split(",")]
    if not names:
        raise CliError("Specify a Compose file (with --compose-file)")
    sources = [
        Source("stdin", read_text(Path("stdin"), lambda _: read_stream(sys.stdin.buffer)))
        if name == _STANDARD_INPUT
        else Source(name, read_text(Path(name), read_file))
        for name in names
    ]
    directory = Path.cwd() if names[0] == _STANDARD_INPUT else Path(names[0]).absolute().parent
    return sources, os.environ, directory
