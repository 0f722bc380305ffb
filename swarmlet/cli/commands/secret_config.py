"""`swarmlet secret` and `swarmlet config`: two command groups with the same commands.

Docker's words, columns and defaults, and an `update` that Docker does not have. Secret data comes
from a file or standard input, never from the command line, which every user of the machine can
read.
"""

import sys
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
lazy from collections.abc import Iterable, Iterator, Sequence

import click

from swarmlet.api.labels import STACK_LABEL
from swarmlet.cli.commands.inspection import inspect, inspect_flags
from swarmlet.cli.framework.command import BoolFlag, Group
from swarmlet.cli.framework.completion import by_position, files, names, words
from swarmlet.cli.framework.flags import allow_flag, format_flag, ids_flag, quiet_flag
from swarmlet.cli.output.formatting import write_rows
from swarmlet.cli.values import natural_key
from swarmlet.cli.wait.timeout import wait_timeout_flag
from swarmlet.client.errors import CliError
from swarmlet.client.losses import ALLOW_FLAG, Warnings, losses_of, refuse_data_loss, restarted
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import filters_of, print_each
from swarmlet.convergence.timeout import WaitTimeout
lazy from swarmlet.api import pb
lazy from swarmlet.cli.commands.service.spec import key_values
lazy from swarmlet.cli.output.format_template import label_fields
lazy from swarmlet.cli.output.pretty import ago
lazy from swarmlet.cli.wait.progress import wait_for_services
lazy from swarmlet.client.client import Client

DATA_BYTES_MAX = 2 * 1000 * 1024
"""The most that is read: twice the limit for a config. The daemon refuses data above its limit."""

_HEADERS = {
    "ID": "ID",
    "Name": "NAME",
    "Driver": "DRIVER",
    "CreatedAt": "CREATED",
    "UpdatedAt": "UPDATED",
    "Labels": "LABELS",
}


def read_data(path: str) -> bytes:
    """The content of a file, or with "-" of standard input. Raises CliError."""
    name = "STDIN" if path == "-" else path
    try:
        with nullcontext(sys.stdin.buffer) if path == "-" else Path(path).open("rb") as file:
            data = file.read(DATA_BYTES_MAX)
    except (OSError, ValueError) as error:
        reason = (getattr(error, "strerror", None) or "not a path").lower()
        raise CliError(f"error reading from {name}: open {path}: {reason}") from None
    if not data:
        raise CliError(f"error reading from {name}: data is empty")
    return data


def _command_group(word: str, columns: Sequence[str]) -> Group:
    """Builds the "secret" or "config" group with all commands but `create`. `columns` are those of `ls`."""
    group = Group(word, help=f"Manage Swarm {word}s")
    _add_ls(group, word, columns)
    _add_inspect(group, word)
    _add_update(group, word)
    _add_rm(group, word)
    return group


def _message_type(word: str) -> type[pb.Secret | pb.Config]:
    return pb.Secret if word == "secret" else pb.Config


def _add_ls(group: Group, word: str, columns: Sequence[str]) -> None:
    @group.command("ls", help=f"List {word}s")
    @click.option(
        "-f",
        "--filter",
        "filters",
        multiple=True,
        metavar="filter",
        help="Filter output based on conditions provided",
    )
    @format_flag
    @ids_flag
    @click.pass_obj
    def ls(options: GlobalOptions, filters: tuple[str, ...], template: str | None, quiet: bool) -> None:
        payloads = options.connect().find(_message_type(word), *filters_of(filters))
        rows = [_row(item) for item in sorted(payloads, key=lambda item: natural_key(item.spec.name))]
        write_rows(rows, _HEADERS, columns, template=template, quiet=quiet)


def _add_inspect(group: Group, word: str) -> None:
    @group.command(
        "inspect",
        usage=f"[OPTIONS] {word.upper()} [{word.upper()}...]",
        completes=names(f"{word}s"),
        help=f"Display detailed information on one or more {word}s",
    )
    @inspect_flags
    @click.pass_obj
    def inspect_some(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
        inspect(options, args, lambda client, reference: client.get(_message_type(word), reference), **flags)


def _add_update(group: Group, word: str) -> None:
    @group.command(
        "update",
        usage=f"[OPTIONS] {word.upper()} [file|-]",
        completes=by_position(names(f"{word}s"), files),
        help=f"""Give a {word} new content or labels, and update the services that use it

        Each service is updated to new content as its update configuration says; `service rollback`
        goes back to the old content. Services with pre_start are updated once the others have converged.
        With --detach all are updated at once, and the command does not wait. Labels alone change no service.
        """,
    )
    @allow_flag
    @BoolFlag.option(
        "-d", "--detach", help="Exit immediately instead of waiting for the services to converge"
    )
    @click.option(
        "--label-add", multiple=True, metavar="list", help=f'Add or update a {word} label ("key=value")'
    )
    @click.option("--label-rm", multiple=True, metavar="list", help=f"Remove a {word} label if exists")
    @quiet_flag
    @wait_timeout_flag
    @click.pass_obj
    def update(
        options: GlobalOptions,
        args: tuple[str, ...],
        allow_data_loss: bool,
        detach: bool,
        label_add: tuple[str, ...],
        label_rm: tuple[str, ...],
        quiet: bool,
        wait_timeout: WaitTimeout | None,
    ) -> None:
        reference, *path = args
        if not path and not label_add and not label_rm:
            raise CliError(f"a file with new content, --label-add or --label-rm is required for a {word}")
        data = read_data(path[0]) if path else b""

        def edit(current: pb.Secret | pb.Config) -> None:
            current.spec.data = data
            current.spec.labels.update(key_values(label_add))
            for label in label_rm:
                current.spec.labels.pop(label, None)

        client = options.connect()
        users = _users(client, word, reference) if data else []
        losses = losses_of(client, specs=[restarted(service.spec) for service in users]) if users else ()
        if not allow_data_loss:
            refuse_data_loss(losses, ALLOW_FLAG)
        Warnings().announce(losses, is_accepted=True)
        # Services with pre_start may need the others.
        later = [service for service in users if service.spec.pre_start.steps]
        later = later if not detach and len(later) < len(users) else []
        response = client.update(
            _message_type(word), reference, edit, deferred_service_ids=[service.id for service in later]
        )
        click.echo(reference)
        updated = getattr(response, word)
        if data and updated.changed_outside_stack:
            stack = updated.spec.labels.get(STACK_LABEL, "")
            click.echo(
                f"{word} {updated.spec.name} belongs to stack {stack}: put the new data into the stack's "
                "file too. `swarmlet stack deploy` refuses other data, unless --force is given",
                err=True,
            )
        if data and not detach:
            first = set(response.service_ids)
            with _reporting_outdated_services(later):
                _wait_for_users(client, sorted(first), wait_timeout, quiet=quiet)
            if later:
                response = client.update(_message_type(word), updated.spec.name, edit)
                _wait_for_users(client, sorted(set(response.service_ids) - first), wait_timeout, quiet=quiet)


def _add_rm(group: Group, word: str) -> None:
    @group.command(
        "rm",
        usage=f"{word.upper()} [{word.upper()}...]",
        completes=names(f"{word}s"),
        help=f"Remove one or more {word}s",
    )
    @click.pass_obj
    def rm(options: GlobalOptions, args: tuple[str, ...]) -> None:
        client = options.connect()
        print_each(args, lambda reference: client.remove(_message_type(word), reference))


def _row(payload: pb.Secret | pb.Config) -> dict[str, Any]:
    """Returns the row of a secret or config for `ls`."""
    now = datetime.now(UTC)
    row = {
        "ID": payload.id,
        "Name": payload.spec.name,
        "CreatedAt": ago(payload.created_at, now),
        "UpdatedAt": ago(payload.updated_at, now),
        **label_fields(payload.spec.labels),
    }
    # Configs have no driver.
    return {**row, "Driver": payload.spec.driver.name} if isinstance(payload.spec, pb.SecretSpec) else row


def _users(client: Client, word: str, reference: str) -> list[pb.Service]:
    """The services that use the secret or config."""
    payload: Any = client.get(_message_type(word), reference)

    def uses(service: pb.Service) -> bool:
        references = getattr(service.spec.task_template.container_spec, f"{word}s")
        return any(getattr(used, f"{word}_name") == payload.spec.name for used in references)

    return list(filter(uses, client.find(pb.Service)))


@contextmanager
def _reporting_outdated_services(services: Sequence[pb.Service]) -> Iterator[None]:
    """Adds to a failure or an interruption which services still have the old data."""
    outdated_note = (
        f"Not updated: {', '.join(sorted(service.spec.name for service in services))}. Run the command again"
    )
    try:
        yield
    except CliError as error:
        if not services:
            raise
        raise CliError(f"{error}\n{outdated_note}") from None
    except click.exceptions.Exit:
        if services:
            click.echo(outdated_note)
        raise


def _wait_for_users(
    client: Client, service_ids: Iterable[str], timeout: WaitTimeout | None, *, quiet: bool
) -> None:
    """Waits until the services that use an updated secret or config have converged."""
    users = [client.get(pb.Service, service_id) for service_id in service_ids]
    for service in () if quiet else users:
        click.echo(f"updating service {service.spec.name}")
    wait_for_services(client, users, timeout=timeout, quiet=quiet)


secret = _command_group("secret", ("ID", "Name", "Driver", "CreatedAt", "UpdatedAt"))
config = _command_group("config", ("ID", "Name", "CreatedAt", "UpdatedAt"))


@secret.command("create", usage="[OPTIONS] SECRET [file|-]", completes=by_position(words(), files))
@click.option("-d", "--driver", metavar="string", help="Secret driver")
@click.option("-l", "--label", multiple=True, metavar="list", help="Secret labels")
@click.option("--template-driver", metavar="string", help="Template driver")
@click.pass_obj
def create_secret(options: GlobalOptions, /, args: tuple[str, ...], driver: str | None, **flags: Any) -> None:
    """Create a secret from a file or STDIN as content"""
    spec = pb.SecretSpec(name=args[0])
    if driver:
        if len(args) > 1:
            raise CliError("When using secret driver secret data must be empty")
        spec.driver.name = driver
    elif len(args) == 1:
        raise CliError("secret file is required")
    else:
        spec.data = read_data(args[1])
    click.echo(_create(options, spec, **flags).secret_id)


@config.command("create", usage="[OPTIONS] CONFIG file|-", completes=by_position(words(), files))
@click.option("-l", "--label", multiple=True, metavar="list", help="Config labels")
@click.option("--template-driver", metavar="string", help="Template driver")
@click.pass_obj
def create_config(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Create a config from a file or STDIN"""
    spec = pb.ConfigSpec(name=args[0], data=read_data(args[1]))
    click.echo(_create(options, spec, **flags).config_id)


def _create(
    options: GlobalOptions,
    spec: pb.SecretSpec | pb.ConfigSpec,
    label: Iterable[str],
    template_driver: str | None,
) -> Any:
    """Creates the secret or config with these labels and template driver, and returns the response."""
    spec.labels.update(key_values(label))
    if template_driver:
        spec.templating.name = template_driver
    return options.connect().create(spec)
