"""`swarmlet service create|update|scale|rollback`: create and change services, and wait for them."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from typing import Any

import click

from swarmlet.api.errors import InvalidArgument
from swarmlet.cli.commands.service.flags import create_flags, flag_names, update_flags
from swarmlet.cli.commands.service.help import CREATE_HELP, SECTIONS, UPDATE_HELP
from swarmlet.cli.dry_run import check_dry_run_flags, result_flags, show_preview
from swarmlet.cli.framework.command import Command, Flag, usage_line
from swarmlet.cli.framework.completion import names
from swarmlet.cli.framework.flags import allow_flag, detach_flag, quiet_flag
from swarmlet.cli.values import parse_uint
from swarmlet.cli.wait.result import CommandResult, ServiceResult, reporting
from swarmlet.cli.wait.timeout import wait_flags, wait_timeout_flag
from swarmlet.client.errors import CliError, fail_with, for_each
from swarmlet.client.losses import ALLOW_FLAG, Warnings, losses_of, refuse_data_loss
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import resolve_files, warn
lazy from swarmlet.api import pb
lazy from swarmlet.api.updatestate import PAUSED
lazy from swarmlet.cli.commands.service.spec import build_spec
lazy from swarmlet.cli.commands.service.update import (
    apply_update,
    asks_for_revision,
    changed_beside_rollback,
    unmatched_removals,
)
lazy from swarmlet.cli.images.resolve import Lookup, rebuild_warnings, resolve
lazy from swarmlet.cli.wait.detached import wait_for_detached
lazy from swarmlet.cli.wait.progress import wait_for_services
lazy from swarmlet.client.client import Client
lazy from swarmlet.client.registry_auth import registry_auth
lazy from swarmlet.client.stack_client import cluster_of, result_of
lazy from swarmlet.convergence.goal import created_service
lazy from swarmlet.rules.services.scaling import set_replicas
lazy from swarmlet.stack.preview import Preview, preview_rollback, preview_update
lazy from swarmlet.stack.rollback import rollback_target

_complete = names("services")


@click.command(
    "create",
    cls=Command,
    usage="[OPTIONS] IMAGE [COMMAND] [ARG...]",
    interspersed=False,
    help=CREATE_HELP,
    sections=SECTIONS,
)
@create_flags
@click.pass_obj
def create(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    image, *command = args
    if command and command[0].startswith("--") and command[0].partition("=")[0] in flag_names():
        click.echo(
            f"WARNING: {command[0]} comes after the image, so it is passed to the container: flags for the "
            "service go before the image",
            err=True,
        )
    _warn_of_log_options(flags)
    spec = build_spec(flags, image, command)
    container = spec.task_template.container_spec
    container.pull_auth = _credentials(image, flags)
    client = options.connect()
    resolve_files(client, container.secrets, container.configs)
    lookup = Lookup(image, container.pull_auth)
    resolve(client, lookup, send_request=not flags["no_resolve_image"])
    lookup.found.apply_to(spec.task_template)
    Warnings().announce(losses_of(client, specs=[spec]))
    response = client.create(spec, losses_shown=True)
    warn((*lookup.warnings, *response.warnings))
    click.echo(response.service_id)
    _wait(client, [created_service(response.service_id, spec)], flags)


@click.command("scale", cls=Command, usage="SERVICE=REPLICAS [SERVICE=REPLICAS...]", completes=_complete)
@detach_flag
@wait_timeout_flag
@click.pass_context
def scale(ctx: click.Context, /, args: tuple[str, ...], **flags: Any) -> None:
    """Scale one or multiple replicated services"""
    desired = [_scale_argument(ctx, args, position) for position in range(len(args))]
    options: GlobalOptions = ctx.obj
    errors: list[str] = []
    scaled = []

    def edit(stored_service: pb.Service, replicas: int) -> None:
        set_replicas(stored_service.spec, replicas)

    client = options.connect()
    for reference, text in desired:
        try:
            response = _update(client, reference, partial(edit, replicas=parse_uint(text)))
        except ValueError as error:
            errors.append(f"{reference}: replicas {error}: write {reference}=3")
        except (CliError, InvalidArgument) as error:
            errors.append(f"{reference}: {error}")
        else:
            warn(response.warnings)
            click.echo(f"{reference} scaled to {int(text)}")
            scaled.append(response.service)
    try:
        _wait(client, scaled, flags, accepts_pause=True)
    except CliError as error:
        errors.append(str(error))
    fail_with(errors)


def _scale_argument(ctx: click.Context, args: tuple[str, ...], position: int) -> tuple[str, str]:
    """Splits the SERVICE=REPLICAS argument at `position`. Raises CliError with a hint if it is malformed."""
    text = args[position]
    reference, equals, replicas = text.partition("=")
    if reference and replicas:
        return reference, replicas
    # `scale web 3` is what one tries first.
    following = args[position + 1] if position + 1 < len(args) else ""
    count = following if following.isdecimal() and not equals else "3"
    raise CliError(
        f"invalid scale specifier '{text}'.\n"
        f"It takes SERVICE=REPLICAS: write {reference or 'SERVICE'}={count}\n"
        f"See '{ctx.command_path} --help'.\n\n"
        f"{usage_line(ctx)}\n\n{ctx.command.get_short_help_str(100)}"
    )


@click.command(
    "update", cls=Command, usage="[OPTIONS] SERVICE", completes=_complete, help=UPDATE_HELP, sections=SECTIONS
)
@update_flags
@result_flags
@click.pass_obj
def update(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    check_dry_run_flags(flags, has_result=True)
    with reporting(flags) as result:
        _update_as_flagged(options, args[0], flags, result)


def _update_as_flagged(
    options: GlobalOptions, reference: str, flags: dict[str, Any], result: CommandResult
) -> None:
    if flags["rollback"] and changed_beside_rollback(flags):
        raise CliError("other flags may not be combined with --rollback")
    _warn_of_log_options(flags)

    lookup = version_before = None
    typed = dict(flags)
    no_effect_warnings: list[str] = []

    def edit(stored_service: pb.Service) -> None:
        nonlocal version_before
        spec, before = stored_service.spec, deepcopy(stored_service)
        version_before = before.spec_version
        no_effect_warnings[:] = [
            f"--{flag.replace('_', '-')} {typed[flag][position]}: the service has none, so nothing is removed"
            for flag, position in unmatched_removals(spec, flags)
        ]
        has_ports = stored_service.endpoint.spec == spec.endpoint_spec
        apply_update(spec, flags, stored_service.endpoint.ports if has_ports else ())
        container = spec.task_template.container_spec
        if lookup is not None:
            lookup.found.apply_to(spec.task_template)
            container.pull_auth = lookup.login
            no_effect_warnings.extend(rebuild_warnings(client, [(before, spec)]))
        elif flags["with_registry_auth"]:
            container.pull_auth = _credentials(container.image, flags)

    client = options.connect()
    _resolve_networks(client, flags)
    resolve_files(client, flags["secret_add"], flags["config_add"])
    warnings: Iterable[str] = ()
    if (image := flags["image"]) is not None:
        lookup = Lookup(image, _credentials(image, flags), client.get(pb.Service, reference))
        resolve(client, lookup, send_request=not flags["no_resolve_image"])
        warnings = lookup.warnings
    if flags["dry_run"]:
        preview = _preview(client, reference, None if flags["rollback"] else edit)
        preview.warnings[:0] = (*warnings, *sorted(no_effect_warnings))
        show_preview(preview, flags)
        return
    response = _roll_back(client, reference) if flags["rollback"] else _update(client, reference, edit)
    warn((*warnings, *sorted(no_effect_warnings)))
    accepts_pause = not asks_for_revision(response.service, flags)
    result.client = client
    result.services[response.service.spec.name] = ServiceResult(
        response.service.spec_version != version_before
    )
    _report_and_wait(client, reference, response, flags, accepts_pause=accepts_pause, result=result)


@click.command("rollback", cls=Command, usage="[OPTIONS] SERVICE", completes=_complete)
@detach_flag
@quiet_flag
@click.option(
    "--to",
    type=Flag("uint", parse_uint),
    help='Go back to this revision of "service history"; the replicas stay',
)
@wait_timeout_flag
@click.pass_obj
def rollback(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Revert changes to a service's configuration"""
    client = options.connect()
    _report_and_wait(client, args[0], _roll_back(client, args[0], flags["to"]), flags)


@click.command("wait", cls=Command, usage="[OPTIONS] SERVICE [SERVICE...]", completes=_complete)
@wait_flags
@click.pass_obj
def wait(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Wait for the last change of services, and fail if it fails"""
    with reporting(flags) as result:
        client = options.connect()
        wait_for_detached(client, [client.get(pb.Service, reference) for reference in args], flags, result)


@click.command("promote", cls=Command, usage="[OPTIONS] SERVICE [SERVICE...]", completes=_complete)
@detach_flag
@quiet_flag
@wait_timeout_flag
@click.pass_obj
def promote(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Let an update that is held at its canaries replace the other tasks"""
    client = options.connect()

    def begin(reference: str) -> None:
        """Promotes one service, and waits for it."""
        _report_and_wait(client, reference, client.update(pb.Service, reference, promote=True), flags)

    for_each(args, begin)


@click.command("restart", cls=Command, usage="[OPTIONS] SERVICE [SERVICE...]", completes=_complete)
@allow_flag
@detach_flag
@quiet_flag
@wait_timeout_flag
@click.pass_obj
def restart(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Replace the tasks of services as an update does: service update --force"""

    def force(stored_service: pb.Service) -> None:
        """Marks the service for a forced update, and refuses or warns if that loses data."""
        stored_service.spec.task_template.force_update += 1
        losses = losses_of(client, specs=[stored_service.spec])
        if not flags["allow_data_loss"]:
            refuse_data_loss(losses, ALLOW_FLAG)
        warnings.announce(losses, is_accepted=True)

    warnings = Warnings()
    client = options.connect()

    def begin(reference: str) -> None:
        """Restarts one service, and waits for it."""
        _report_and_wait(
            client, reference, client.update(pb.Service, reference, force, losses_shown=True), flags
        )

    for_each(args, begin)


def _update(client: Client, reference: str, edit: Callable[[pb.Service], None]) -> pb.UpdateServiceResponse:
    """Updates the service with `edit`, after warning of any losses that this causes. Raises CliError."""
    warnings = Warnings()

    def edit_and_warn(stored_service: pb.Service) -> None:
        edit(stored_service)
        warnings.announce(losses_of(client, specs=[stored_service.spec]))

    response: pb.UpdateServiceResponse = client.update(
        pb.Service, reference, edit_and_warn, losses_shown=True
    )
    return response


def _roll_back(client: Client, reference: str, number: int | None = None) -> pb.UpdateServiceResponse:
    """Rolls back to revision `number`, or else to the previous spec, after warning of any losses."""
    warnings = Warnings()
    revisions: list[pb.ServiceRevision] = []
    if number is not None:
        request = pb.ListRevisionsRequest(reference=reference)
        revisions += client.read(client.control.ListRevisions, request).revisions

    def announce(stored_service: pb.Service) -> None:
        spec, notes = rollback_target(stored_service, revisions, number)
        if revisions and revisions[-1].number == number and stored_service.update_status.state not in PAUSED:
            notes.append(f"revision {number} is the current one, so nothing changes")
        warnings.give(set(notes) - warnings.given, asks=False)
        warnings.announce(() if spec is None else losses_of(client, specs=[spec], is_rollback=True))

    target = {"rollback": "previous"} if number is None else {"rollback": "revision", "revision": number}
    response: pb.UpdateServiceResponse = client.update(
        pb.Service, reference, announce, losses_shown=True, **target
    )
    return response


def _preview(client: Client, reference: str, edit: Callable[[pb.Service], None] | None) -> Preview:
    """Previews the update that `edit` makes; without one, a rollback."""
    current = client.get(pb.Service, reference)
    if edit is None:
        return result_of(preview_rollback(cluster_of(client), current))
    edited = deepcopy(current)
    edit(edited)
    return result_of(preview_update(cluster_of(client), current, edited.spec))


def _warn_of_log_options(flags: Mapping[str, Any]) -> None:
    """Warns of --log-opt without --log-driver, which Docker's client ignores silently."""
    if flags["log_opt"] and not flags["log_driver"]:
        warn(["WARNING: --log-opt is ignored without --log-driver: give the driver, and all of its options"])


def _credentials(image: str, flags: Mapping[str, Any]) -> bytes:
    """The credentials for the image's registry, if the nodes should get them."""
    if not flags["with_registry_auth"]:
        return b""
    return registry_auth(image)


def _resolve_networks(client: Client, flags: dict[str, Any]) -> None:
    """Replaces the network names of --network-add and --network-rm by ids, in place."""
    for added in flags["network_add"]:
        added.target = client.get(pb.Network, added.target).id
    flags["network_rm"] = tuple(client.get(pb.Network, name).id for name in flags["network_rm"])


def _report_and_wait(
    client: Client,
    reference: str,
    response: pb.UpdateServiceResponse,
    flags: Mapping[str, Any],
    *,
    accepts_pause: bool = False,
    result: CommandResult | None = None,
) -> None:
    warn(response.warnings)
    click.echo(reference)
    _wait(client, [response.service], flags, accepts_pause=accepts_pause, result=result)


def _wait(
    client: Client,
    services: Sequence[pb.Service],
    flags: Mapping[str, Any],
    *,
    accepts_pause: bool = False,
    result: CommandResult | None = None,
) -> None:
    """Waits until the services have converged, unless --detach is given. Raises CliError."""
    if not flags["detach"]:
        quiet = bool(flags.get("quiet"))
        wait_for_services(
            client,
            services,
            timeout=flags["wait_timeout"],
            quiet=quiet,
            accepts_pause=accepts_pause,
            result=result,
        )
