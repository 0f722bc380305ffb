"""The error that commands fail with."""

from collections.abc import Callable, Iterable, Sequence

lazy from swarmlet.transport.ttrpc.blocking import StatusCode

INTERRUPTED = 130
"""The exit status after Ctrl-C."""


class CliError(Exception):
    """An error for the user; its text is all that is printed."""

    exit_code = 1


class CannotConnect(CliError):
    """No daemon was reached."""


class WaitAborted(CliError):
    """A wait has lost its daemon or the leader for the whole timeout, so its outcome is unknown."""


class DaemonError(CliError):
    """The daemon refused or failed a request. `code` is gRPC's; `kind` is the `SwarmletError`'s, if any."""

    def __init__(self, text: str, code: StatusCode, kind: str = "") -> None:
        super().__init__(f"Error response from daemon: {text}")
        self.reason = text
        self.code = code
        self.kind = kind


class NotFound(DaemonError):
    """No object has the given name or id."""


class NoMajority(DaemonError):
    """The manager cannot reach enough others to have a leader."""


def fail_with(errors: Sequence[str]) -> None:
    """Raises CliError with all of `errors`, when there are any."""
    if errors:
        raise CliError("\n".join(errors))


def failures_of[Item](act: Callable[[Item], object], items: Iterable[Item]) -> list[str]:
    """Calls `act` for every item, even after a failure; returns what went wrong."""
    errors = []
    for item in items:
        try:
            act(item)
        except CliError as error:
            errors.append(str(error))
    return errors


def for_each(references: Iterable[str], act: Callable[[str], object]) -> None:
    """Calls `act` for every item, even after a failure; then raises one CliError with all failures."""
    fail_with(failures_of(act, references))
