"""Asks a user at a terminal before a volume gets a second writer. Elsewhere the manager only warns."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from swarmlet.cli.errors import CliError

if TYPE_CHECKING:
    from swarmlet.api import pb


class SecondWriters:
    """The questions of one command. Each is asked once, also if an update is tried again."""

    def __init__(self) -> None:
        self.can_ask = sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()
        self.accepted: set[str] = set()
        """The warnings that the user has seen and accepted."""

    def confirm_update(self, spec: pb.ServiceSpec, before: pb.ServiceSpec) -> None:
        """Raises CliError if the change adds a second writer, and the user declines."""
        if self.can_ask:
            from swarmlet.api.writers import second_writer_warning

            self.confirm(second_writer_warning(spec, before))

    def confirm(self, warning: str) -> None:
        """Raises CliError if there is a warning, and the user declines."""
        if not self.can_ask or not warning or warning in self.accepted:
            return
        from swarmlet.cli.output.terminal import escaped

        click.echo(f"WARNING: {escaped(warning)}", err=True)
        if not click.confirm("Are you sure you want to continue?", err=True):
            raise CliError("cancelled: nothing was changed")
        self.accepted.add(warning)
