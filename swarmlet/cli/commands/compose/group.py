"""`swarmlet compose`: deploy, show and remove the Compose project of a folder."""

from typing import Any
lazy import json

import click

from swarmlet.cli.commands.compose import project
from swarmlet.cli.commands.compose.flags import (
    accepted,
    accepted_with_value,
    pull_flag,
    registry_auth_flag,
    timeout_flag,
)
from swarmlet.cli.commands.service.logs import log_flags, log_options, write_logs
from swarmlet.cli.commands.stack.group import (
    ROLLBACK_HELP,
    change_flags,
    check_deploy_flags,
    ls,
    rollback_flags,
    undo_flag,
)
from swarmlet.cli.dry_run import result_flags
from swarmlet.cli.framework.command import BoolFlag, Choice, Flag, Group, Lazy
from swarmlet.cli.framework.completion import files, for_flag
from swarmlet.cli.framework.flags import (
    allow_flag,
    filter_flag,
    format_flag,
    quiet_flag,
    task_flags,
    together,
)
from swarmlet.cli.wait.timeout import wait_timeout_flag
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import filters_of, stack_filter, warn
from swarmlet.rules.tasks.slot_tasks import slot_order
lazy from swarmlet.api import pb
lazy from swarmlet.api.taskstate import is_running
lazy from swarmlet.cli.commands.compose.lifecycle import change_state, check_images, take_down
lazy from swarmlet.cli.commands.compose.up import deploy_project
lazy from swarmlet.cli.commands.stack.deploy import roll_back_stack
lazy from swarmlet.cli.images.build import build_images
lazy from swarmlet.cli.output.tasks import write_tasks
lazy from swarmlet.cli.wait.result import reporting
lazy from swarmlet.client.work import CommandRecord
lazy from swarmlet.compose.convert import Stack, creation_order
lazy from swarmlet.compose.output import dump, escaped
lazy from swarmlet.compose.up.translation import check_contexts, with_builds

_PATHS: dict[str, Any] = {"multiple": True, "metavar": "strings", "shell_complete": for_flag(files)}
_SERVICES: dict[str, Any] = {"usage": "[OPTIONS] [SERVICE...]", "completes": project.complete}
_TASKS = "swarmlet.cli.commands.compose.tasks"
_LAZY = {
    "cp": Lazy(_TASKS, "cp", "Copy a file or folder from a service's first task, or into all its tasks"),
    "exec": Lazy(_TASKS, "exec_command", "Execute a command in a running task of a service"),
    "import": Lazy(
        "swarmlet.cli.commands.compose.importing",
        "import_data",
        "Bring the project's data from the server where Docker Compose ran it",
    ),
    "run": Lazy(_TASKS, "run", "Run a command in a one-off task of a service, as the files have it"),
}


@click.group("compose", cls=Group, lazy=_LAZY)
@click.option("--env-file", "env_files", help="Read variables from this file in place of .env", **_PATHS)
@click.option("-f", "--file", "files", help='Compose file, or "-" for stdin (default compose.yaml)', **_PATHS)
@click.option("--profile", "profiles", multiple=True, metavar="strings", help="Enable a profile")
@click.option("--project-directory", default="", metavar="string", help="Base folder of relative paths")
@click.option("-p", "--project-name", default="", metavar="string", help="Name of the project and its stack")
@accepted("--all-resources")
@accepted_with_value("--ansi", "--parallel", "--progress")
def compose(**_: Any) -> None:
    """Deploy the Compose project of a folder"""


@compose.command("up", **_SERVICES)
@allow_flag
@BoolFlag.option(
    "--build", hidden=True, help="Accepted as in Compose: images are built unless --no-build is given"
)
@BoolFlag.option("-d", "--detach", help="Exit immediately instead of waiting for the services to converge")
@result_flags
@BoolFlag.option("--force", help="Overwrite secrets and configs that were changed outside the project")
@BoolFlag.option("--force-recreate", help="Replace the tasks even if nothing has changed")
@BoolFlag.option("--no-deps", help="Leave out the services that the named ones depend on")
@BoolFlag.option("--no-build", help="Push the local images as they are, without building them")
@pull_flag
@quiet_flag
@BoolFlag.option("--remove-orphans", help="Remove services that the files no longer have")
@BoolFlag.option(
    "--remove-untracked", help="Remove deployed files that git did not track and that are not here"
)
@undo_flag
@click.option("--scale", multiple=True, metavar="SERVICE=NUM", help="Override the replicas of the files")
@BoolFlag.option(
    "--wait", hidden=True, help="Accepted as in Compose: the command waits unless --detach is given"
)
@wait_timeout_flag
@registry_auth_flag
@accepted(
    "--menu", "--no-color", "--no-log-prefix", "--quiet-build", "--quiet-pull", "--timestamps", "-y --yes"
)
@accepted_with_value("--no-attach")
@click.pass_obj
def up(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Deploy the project as a stack, with the meaning that Docker Compose gives its files

    Builds images and pushes them to the nodes, sends the files that services mount, and keeps their
    data in pinned volumes. Waits until all services run, unless --detach is given, and fails when one
    does not. It refuses to start a service without its data, or as a second writer of it.
    """
    check_deploy_flags(flags)
    if flags["build"] and flags["no_build"]:
        raise CliError("--build and --no-build are incompatible")
    with reporting(flags) as result:
        deploy_project(options, project.read(args), args, flags, result)


@compose.command("rollback", help=ROLLBACK_HELP)
@rollback_flags
@click.pass_obj
def rollback(options: GlobalOptions, /, **flags: Any) -> None:
    roll_back_stack(options.connect(), project.name(), flags)


@compose.command("down", **_SERVICES)
@allow_flag
@accepted("--remove-orphans")
@timeout_flag
@BoolFlag.option("-v", "--volumes", help="Also delete the project's volumes, after naming them and asking")
@wait_timeout_flag
@click.pass_obj
def down(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Remove the project's stack, or some of its services, and keep the volumes"""
    with CommandRecord.on_stack(options.connect(), project.name(), is_partial=bool(args)) as record:
        take_down(record, args, flags)


for _verb, (_help, _flags) in {
    "restart": (
        "Replace the tasks of services, with their edited files",
        together(
            BoolFlag.option(
                "--no-deps", help='Leave out the services that depend on these with "restart: true"'
            ),
            timeout_flag,
        ),
    ),
    "start": (
        "Start stopped services, with their edited files and the replicas that they had",
        accepted("--wait"),
    ),
    "stop": ("Stop services, and keep their settings and data", timeout_flag),
}.items():

    @compose.command(_verb, help=_help, **_SERVICES)
    @change_flags
    @_flags
    @click.pass_context
    def _change_state(ctx: click.Context, /, args: tuple[str, ...], **given: Any) -> None:
        client = ctx.obj.connect()
        with CommandRecord.on_stack(client, project.name(), is_partial=True) as record:
            change_state(client, str(ctx.command.name), args, given, record)


@compose.command("pull", **_SERVICES)
@BoolFlag.option("--ignore-pull-failures", help="Do not fail if a registry cannot be asked")
@accepted("--ignore-buildable", "-q --quiet")
@click.pass_obj
def pull(options: GlobalOptions, /, args: tuple[str, ...], ignore_pull_failures: bool) -> None:
    """Fail if a service's tag has a newer image, which "up --pull always" deploys"""
    check_images(options.connect(), args, may_fail=ignore_pull_failures)


@compose.command("build", **_SERVICES)
@BoolFlag.option("--no-cache", help="Do not use the cache")
@BoolFlag.option("--pull", help="Look for newer versions of the base images")
@BoolFlag.option("--push", help="Push the images to the nodes")
@quiet_flag
@BoolFlag.option("--with-dependencies", help="Also build the services that the named ones depend on")
@click.pass_obj
def build(
    options: GlobalOptions,
    /,
    args: tuple[str, ...],
    push: bool,
    quiet: bool,
    with_dependencies: bool,
    **switches: bool,
) -> None:
    """Build the images of services for the nodes' platforms, and change no service"""
    application = project.read(args)
    application.project.findings.check()
    keys = args if args and not with_dependencies else application.project.section("services")
    check_contexts(application, keys)
    stack = with_builds(Stack(application.origin.name, (), (), (), (), {}, {}), application, keys)
    for section in stack.builds.values():
        section |= {name: True for name, is_on in switches.items() if is_on}
    build_images(options.connect(), stack, {"quiet": quiet, "dry_run": not push})


@compose.command("config", **_SERVICES)
@click.option(
    "--format",
    "form",
    type=Flag("string", Choice("format", "yaml", "json")),
    help='Format of the output ("yaml", "json") (default "yaml")',
)
@BoolFlag.option("--networks", help="Print the names of the networks")
@BoolFlag.option("-q", "--quiet", help="Only validate the files")
@BoolFlag.option("--services", help="Print the names of the services")
@BoolFlag.option("--volumes", help="Print the names of the volumes")
def config(args: tuple[str, ...], form: str | None, quiet: bool, **sections: bool) -> None:
    """Print the merged files, with variables and paths resolved"""
    compose_project = project.read(args).project
    services = compose_project.section("services")
    creation_order(
        compose_project, {name: list(service.get("depends_on", ())) for name, service in services.items()}
    )
    compose_project.findings.check()
    warn(project.warnings_of(compose_project))
    if quiet:
        return
    if sections["networks"]:
        used = (
            service.get("networks") or ["default"]
            for service in services.values()
            if "network_mode" not in service
        )
        click.echo("".join(f"{name}\n" for name in sorted(set().union(*used))), nl=False)
        return
    if section := next((name for name, is_chosen in sections.items() if is_chosen), None):
        click.echo("".join(f"{name}\n" for name in compose_project.section(section)), nl=False)
        return
    content = project.as_file(compose_project)
    click.echo(json.dumps(escaped(content), indent=2) + "\n" if form == "json" else dump(content), nl=False)


@compose.command("ls")
@accepted("-a --all")
@format_flag
@BoolFlag.option("-q", "--quiet", help="Only display names")
@click.pass_context
def list_projects(ctx: click.Context, /, template: str | None, quiet: bool) -> None:
    """List stacks"""
    ctx.invoke(ls, template="{{.Name}}" if quiet else template)


@compose.command("ps", **_SERVICES)
@BoolFlag.option("-a", "--all", "everything", help="Also show tasks that were replaced")
@filter_flag
@format_flag
@task_flags
@accepted("--orphans")
@BoolFlag.option("--services", "only_services", help="Only display the names of the services")
@click.pass_obj
def ps(
    options: GlobalOptions, /, args: tuple[str, ...], filters: tuple[str, ...], everything: bool, **flags: Any
) -> None:
    """List the project's tasks"""
    name = project.name()
    client = options.connect()
    recorded = {service.id: service.dependencies.key for service in project.services(client, name, args)}
    tasks = [
        task
        for task in client.find(pb.Task, *filters_of(filters), stack_filter(name))
        if task.service_id in recorded
    ]
    if not everything:
        # A slot's last task is shown even if it has ended: that is the service's state.
        in_order = sorted(tasks, key=slot_order)
        last = {(task.service_id, task.slot or task.node_id): task.id for task in in_order}.values()
        listed_ids = {*last, *(task.id for task in tasks if task.desired_state <= pb.TASK_STATE_RUNNING)}
        tasks = [task for task in tasks if task.id in listed_ids]
    if flags.pop("only_services"):
        running = (task for task in tasks if everything or is_running(task))
        keys = {recorded[task.service_id] or task.service_name.removeprefix(f"{name}_") for task in running}
        click.echo("".join(f"{key}\n" for key in sorted(keys)), nl=False)
    else:
        write_tasks(client, tasks, **flags)


@compose.command("logs", **_SERVICES)
@log_flags
@accepted("--no-color")
@BoolFlag.option("--no-log-prefix", help="The same as --raw")
@click.pass_obj
def logs(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Fetch the logs of the project's services"""
    name = project.name()
    flags["raw"] |= flags["no_log_prefix"]
    request = pb.ServiceLogsRequest(options=log_options(flags))
    client = options.connect_even_if_stale()
    services = project.services(client, name, args)
    if not services:
        raise CliError(f'nothing found in project: {name}; "swarmlet compose ls" lists what is deployed')
    if len(args) == 1:
        request.reference = services[0].id
    else:
        request.service_label = stack_filter(name).values[0]
    write_logs(client, request, flags, services, only={service.id for service in services} if args else None)
