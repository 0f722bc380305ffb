"""The global options: where the daemon is, and how long to retry."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from swarmlet.client import contexts
from swarmlet.client.errors import CannotConnect, CliError, NoMajority
lazy from swarmlet.api import pb
lazy from swarmlet.client.client import Client

TYPED_WORDS = "swarmlet.typed"
"""The key in click's `meta` for the arguments of each command group, from the root down."""


class GlobalOptions(NamedTuple):
    host: str
    """If empty, the environment or the context decides."""
    timeout_seconds: float
    is_patient: bool = False
    """Whether the user set the timeout, so that it also applies when waiting looks hopeless."""
    stale: bool = False
    """Whether reads return this manager's own, possibly outdated state without asking the leader."""
    answer_bytes_max: int | None = None
    """Longer responses count as failures."""
    context: str = ""

    def choose(self) -> tuple[str, str]:
        """Returns the hosts and the context's name; see `contexts.choose`. Raises CliError."""
        with user_errors():
            return contexts.choose(self.host, self.context, os.environ)

    def connect(self) -> Client:
        """Connects to the daemon. Raises CannotConnect when no daemon listens or is starting."""
        hosts, name = self.choose()
        try:
            return Client(
                hosts,
                self.timeout_seconds,
                is_patient=self.is_patient,
                stale=self.stale,
                answer_bytes_max=self.answer_bytes_max,
                context=name,
            )
        except CannotConnect as error:
            raise CannotConnect("\n".join(filter(None, [str(error), _context_advice(name)]))) from None

    def connect_even_if_stale(self) -> Client:
        """Like `connect`. If the managers have no majority, the client reads as with `--stale`."""
        client = self.connect()
        try:
            client.get(pb.Cluster)
        except NoMajority:
            return self._replace(stale=True).connect()
        return client

    def of_one_node(self) -> GlobalOptions:
        """Returns options that reach one fixed node, for commands that change it.

        Raises CliError if there are several hosts.
        """
        hosts, _ = self.choose()
        if hosts.startswith("ssh://") and "," in hosts:
            raise CliError(
                "this command acts on a single node: name it with -H, as one of " + hosts.replace(",", ", ")
            )
        return self._replace(host=hosts)

    def connect_for_membership(self) -> Client:
        """Connects to the one node that is about to leave, join or start a swarm."""
        client = self.of_one_node().connect()
        self.forget_managers()
        return client

    def forget_managers(self) -> None:
        """Forgets the context's learned managers, as its host may now be in another swarm."""
        if name := self.choose()[1]:
            with user_errors():
                contexts.forget_learned(name)


def _context_advice(name: str) -> str:
    """Says where the hosts came from, and how to choose others; empty if the user has named them."""
    if name != contexts.DEFAULT:
        return name and f'That is the context "{name}"; "swarmlet context ls" shows all contexts.'
    if others := contexts.names()[1:]:
        choice = others[0] if len(others) == 1 else "NAME"
        return f'To reach the swarm of a context ({", ".join(others)}), run "swarmlet context use {choice}".'
    return (
        'To reach a swarm on other hosts, run "swarmlet context create NAME ssh://USER@HOST" '
        'and "swarmlet context use NAME".'
    )


@contextmanager
def user_errors() -> Iterator[None]:
    """Turns the errors of `contexts` into CliError."""
    try:
        yield
    except ValueError as error:
        raise CliError(str(error)) from None
    except OSError as error:
        raise CliError(f"cannot write {error.filename}: {error.strerror}") from None
