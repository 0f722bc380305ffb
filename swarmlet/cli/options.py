"""The global options: where the daemon is, and how long to retry."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from swarmlet.cli.client import Client


class GlobalOptions(NamedTuple):
    host: str
    timeout_seconds: float
    is_patient: bool = False
    """Whether the user set the timeout, so that it also applies when waiting looks hopeless."""
    stale: bool = False
    """Whether reads return this manager's own, possibly outdated state without asking the leader."""
    answer_bytes_max: int | None = None
    """Longer answers count as failures."""

    def connect(self) -> Client:
        """Raises CannotConnect when no daemon listens or is starting."""
        from swarmlet.cli.client import Client

        return Client(**self._asdict())
