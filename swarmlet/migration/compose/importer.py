"""Copies the data that was found and placed, puts it in place, and says what it has done."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

import click

from swarmlet.api import pb
from swarmlet.client import attention
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.losses import Warnings
from swarmlet.client.requests import warn
from swarmlet.client.terminal import one_line
from swarmlet.client.work import CommandRecord
from swarmlet.compose.up.changes import NAMES_MAX, listed
from swarmlet.migration.compose import transfer
from swarmlet.migration.compose.archive import Contents
from swarmlet.migration.compose.discovery import is_running, is_task, writers
from swarmlet.migration.compose.old_server import OldServer
from swarmlet.migration.compose.placement import Placed, Swarm
from swarmlet.rules.commands.notices import Notice
from swarmlet.rules.data.volumes import describe_claimed, import_name, is_path, volume_argument
from swarmlet.util.plurals import counted
from swarmlet.util.quantities import format_size


@dataclass
class Importer:
    client: Client
    server: OldServer
    project: str
    """Its name on the old server."""
    plan: Sequence[Placed]
    may_replace: bool

    def __post_init__(self) -> None:
        self.copies = [placed for placed in self.plan if not placed.is_in_place]

    def preview(self) -> None:
        """Prints what would be copied, and warns of replaced data and of containers that still write."""
        for placed in self.plan:
            _say(_in_place_message(placed) if placed.is_in_place else f"Would copy {_describe_copy(placed)}")
        warn(self._replacements(), "WARNING: ")
        try:
            self._last_starts()
        except CliError as error:
            warn([str(error)], "WARNING: ")

    def carry_out(self, swarm: Swarm, work: CommandRecord) -> None:
        """Copies and verifies all data, stops the services that use it, and then installs the copies."""
        starts = self._last_starts()
        self._confirm()
        work.begin()
        for placed in self.copies:
            for leftover in (
                volume for volume in swarm.volumes if volume.name == import_name(placed.key.name)
            ):
                transfer.discard(self.client, placed.key.name, leftover.node_id)
        # Paths come first, since only their node knows whether it can take them.
        waiting = sorted(self.copies, key=lambda placed: not is_path(placed.key.name))
        try:
            contents = {placed.key: self._copy(placed) for placed in waiting}
            if self._last_starts() != starts:
                raise CliError(
                    f"a container on {self.server} has run during the copy: stop it, and import again"
                )
            self._stop_services()
            while waiting:
                # Once its replacement has begun, the temporary volume must not be discarded below.
                placed = waiting.pop(0)
                self._install(placed, contents[placed.key])
            for placed in (entry for entry in self.plan if entry.is_in_place):
                transfer.claim(self.client, placed)
                _say(_in_place_message(placed))
        except CliError, KeyboardInterrupt:
            warn(['The import is not complete. Run it again before "swarmlet compose up".'])
            for placed in waiting:
                with suppress(CliError):
                    transfer.discard(self.client, placed.key.name, placed.node.id)
            raise

    def conclude(self) -> None:
        """Tells the user the next steps after the import."""
        next_step = 'Now run "swarmlet compose up".'
        if len(self.copies) == len(self.plan):
            _say(f"The data on {self.server} is unchanged. {next_step}")
        else:
            _say(
                f'Remove the old containers on {self.server} with "docker compose down", WITHOUT --volumes: '
                f"they must never start again on the same data. {next_step}"
            )

    def _last_starts(self) -> dict[str, str]:
        """Returns when each writer of the old data has last started. Raises CliError while one runs."""
        containers = self.server.containers()
        writers_by_id = {
            container["Id"]: container
            for placed in self.plan
            for container in writers(containers, self.project, placed.item)
            if not (placed.is_in_place and is_task(container))
        }
        if names := sorted(
            writer["Names"][0].lstrip("/") for writer in writers_by_id.values() if is_running(writer)
        ):
            raise CliError(
                f"containers on {self.server} still write to the data: {', '.join(names)}. First run "
                '"docker compose stop" there'
            )
        return {name: self.server.last_start(container) for name, container in writers_by_id.items()}

    def _replacements(self) -> list[str]:
        """Returns a warning for each volume or path whose existing data would be replaced."""
        return [
            f"{placed.item} on {placed.hostname} has data already, which the old server's would replace"
            + (f" (used by {', '.join(placed.users)})" if placed.users else "")
            for placed in self.plan
            if placed.has_data
        ]

    def _confirm(self) -> None:
        """Prompts before existing data is replaced, unless --replace is given. Raises CliError."""
        replacements, warnings = self._replacements(), Warnings()
        if replacements and not (self.may_replace or warnings.can_ask):
            hint = (
                "Nothing was changed. With --replace, the services stop and get the old server's data, "
                "and a copy of the present data is kept"
            )
            raise CliError("\n".join([*replacements, hint]))
        if replacements and not self.may_replace:
            warnings.give([*replacements, "a copy of the present data is kept"], asks=True)

    def _stop_services(self) -> None:
        """Stops the project's services that mount the target volumes; `up` starts them again.

        Otherwise they would restart after each volume, and a database would find files that do not match.
        """
        names = {
            spec.name for placed in self.copies for spec in placed.item.specs if spec.name in placed.users
        }
        for name in sorted(names):
            _say(f"Stopping service {name}")
            self.client.update(pb.Service, name, _stop)

    def _copy(self, placed: Placed) -> Contents:
        """Copies an item to a temporary volume on its node, and returns its verified digests."""
        _say(f"Copying {_describe_copy(placed)}")
        return transfer.copy(self.client, self.server, placed)

    def _install(self, placed: Placed, contents: Contents) -> None:
        """Moves a verified copy into its volume or path and claims that, or discards a copy without data."""
        item = placed.item
        attention.add(_notices(item.shown, contents))
        if item.files is not None and not (contents.file_count or contents.deleted):
            # A claim would tie the services to a node for nothing.
            transfer.discard(self.client, item.name, placed.node.id)
            _say(f"Nothing to import into {item}: {item.source} has only the project's files")
            return
        # Only with a claim does the swarm wait for the tasks, and a node move a path's files aside.
        if placed.users or (self.may_replace and is_path(item.name)):
            transfer.claim(self.client, placed)
        result = transfer.install(self.client, placed)
        transfer.claim(self.client, placed)
        size = format_size(contents.size_bytes, 3)
        files = counted(contents.file_count, "file")
        _say(f"Imported and verified {item} on {placed.hostname}: {files}, {size}")
        for saved_copy in result.kept:
            _say(f"  Its former data is kept in {describe_claimed(saved_copy.name)}")
            if not is_path(saved_copy.name):
                volume = volume_argument(placed.key)
                _say(f"  To return to it: swarmlet volume restore --from {saved_copy.name} {volume}")
                _say(f"  To remove it:    swarmlet volume rm --node {saved_copy.hostname} {saved_copy.name}")
        attention.warn(result.warnings)


def _notices(folder: str, contents: Contents) -> Iterator[Notice]:
    """Yields where a project's folder differs from this checkout, or from the old server."""
    remove = 'If they must not be there, remove them with "swarmlet compose exec" after "up"'
    copy = 'If tasks need them, use "swarmlet compose cp" after "up"'
    for names, text, remedy in (
        (contents.changed, "the services get the old server's version, and not this folder's, of", ""),
        (contents.dropped, "NOT brought, since git has dropped them", copy),
        (contents.deleted, "deleted on the old server, so tasks do not get them", copy),
        (contents.added, 'the old server lacks these files, which "up" adds', remove),
        (contents.unknown, "brought, although they are in the old server's git and not here", remove),
    ):
        if names:
            yield Notice(f"{folder}: {text}: {listed(names[:NAMES_MAX], len(names))}", remedy)


def _stop(service: pb.Service) -> None:
    """Scales the spec to zero and records its replica count, unless it is autoscaled."""
    mode = service.spec.mode.replicated
    if mode.replicas and not mode.HasField("autoscale"):
        mode.stopped_replicas = mode.replicas
        mode.replicas = 0


def _describe_copy(placed: Placed) -> str:
    """Describes a copy's source and destination for the user."""
    item = placed.item
    if item.owner is not None or item.source == item.name:
        return f"{item} to {placed.hostname}"
    part = "the data in " if item.files is not None and not item.files.single_file else ""
    return f"{part}{describe_claimed(item.source)} to {item} on {placed.hostname}"


def _in_place_message(placed: Placed) -> str:
    return f"No copy is needed of {placed.item}: the services use it where it is, on {placed.hostname}"


def _say(text: str) -> None:
    click.echo(one_line(text))
