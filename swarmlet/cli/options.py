"""The global options: where the daemon is, and how long to retry."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from swarmlet.cli import contexts
from swarmlet.cli.errors import CliError

if TYPE_CHECKING:
    from swarmlet.cli.client import Client


class GlobalOptions(NamedTuple):
    host: str
    """Empty for what the environment or the context says."""
    timeout_seconds: float
    is_patient: bool = False
    """Whether the user set the timeout, so that it also applies when waiting looks hopeless."""
    stale: bool = False
    """Whether reads return this manager's own, possibly outdated state without asking the leader."""
    answer_bytes_max: int | None = None
    """Longer answers count as failures."""
    context: str = ""

    def choose(self) -> tuple[str, str]:
        """See `contexts.choose`. Raises CliError."""
        with user_errors():
            return contexts.choose(self.host, self.context, os.environ)

    def connect(self) -> Client:
        """Raises CannotConnect when no daemon listens or is starting."""
        from swarmlet.cli.client import Client

        return Client(
            self.choose()[0],
            self.timeout_seconds,
            is_patient=self.is_patient,
            stale=self.stale,
            answer_bytes_max=self.answer_bytes_max,
        )

    def of_one_node(self) -> GlobalOptions:
        """For commands that change the node that they reach. Raises CliError if that is left to chance."""
        hosts, _ = self.choose()
        if hosts.startswith("ssh://") and "," in hosts:
            raise CliError(
                "this command acts on a single node: name it with -H, as one of " + hosts.replace(",", ", ")
            )
        return self._replace(host=hosts)


@contextmanager
def user_errors() -> Iterator[None]:
    """Turns the errors of `contexts` into CliError."""
    try:
        yield
    except ValueError as error:
        raise CliError(str(error)) from None
    except OSError as error:
        raise CliError(f"cannot write {error.filename}: {error.strerror}") from None
