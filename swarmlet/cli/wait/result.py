"""The result of a command that changes or awaits services: its last line, and its `--format json`."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, redirect_stdout, suppress
from dataclasses import dataclass, field
from typing import Any

import click

from swarmlet.api.errors import SwarmletError
from swarmlet.client.errors import INTERRUPTED, CliError, NotFound
from swarmlet.util.plurals import counted, first_few
lazy from swarmlet.api import pb
lazy from swarmlet.cli.output.format_template import to_json
lazy from swarmlet.cli.wait.services import PendingService, ServiceWaiter
lazy from swarmlet.client.client import Client
lazy from swarmlet.rules.services.updates import has_succeeded
lazy from swarmlet.store.lineage import number_before

type _Client = Client
"""For a field, which would otherwise import the client with its class."""


@dataclass
class ServiceResult:
    is_changed: bool = False
    outcome: str = "pending"
    """docs/reference/results.md lists the outcomes."""
    reason: str = ""


@dataclass
class CommandResult:
    client: _Client | None = None
    stack: str = ""
    """The stack that is deployed, once its plan is carried out."""
    services: dict[str, ServiceResult] = field(default_factory=dict)
    """By name."""
    has_other_changes: bool = False
    """Whether networks, secrets or configs were changed."""
    error: str = ""
    """Why the deployment has failed, if that was printed before its rollback."""
    has_rollback_begun: bool = False
    is_undone: bool = False
    not_undone: list[str] = field(default_factory=list)

    @property
    def is_changed(self) -> bool:
        return self.has_other_changes or any(service.is_changed for service in self.services.values())

    def names(self, *outcomes: str) -> list[str]:
        """Returns the services with one of these outcomes."""
        return sorted(name for name, service in self.services.items() if service.outcome in outcomes)

    def record(self, client: Client, waiting: ServiceWaiter) -> None:
        """Takes the outcomes of the services that were awaited."""
        self.client = client
        for awaited in waiting.services.values():
            service = self.services.setdefault(awaited.name, ServiceResult())
            service.outcome, service.reason = _outcome_of(awaited)


@contextmanager
def reporting(flags: Mapping[str, Any]) -> Iterator[CommandResult]:
    """Yields a result to fill in, and reports it when the block ends, also if it fails.

    With `--format json`, the block's other output goes to standard error.
    """
    result, outcome, failure = CommandResult(), "", ""
    is_json = flags["template"] == "json" and not flags.get("dry_run")
    try:
        with redirect_stdout(sys.stderr) if is_json else nullcontext():
            yield result
            outcome = "pending" if result.names("pending") else "succeeded"
            if result.stack and not flags["quiet"]:
                click.echo(_success_line(result))
    except (CliError, SwarmletError) as error:
        outcome, failure = "rolled_back" if result.is_undone else "failed", result.error or str(error)
        if result.stack:
            raise CliError(f"{error}\n{_failure_line(result)}".lstrip()) from None
        raise
    except (KeyboardInterrupt, click.exceptions.Exit) as error:
        outcome = "interrupted" if getattr(error, "exit_code", INTERRUPTED) == INTERRUPTED else ""
        raise
    finally:
        if is_json and outcome:
            _print_json(result, outcome, failure)


def _outcome_of(awaited: PendingService) -> tuple[str, str]:
    """Returns a service's outcome and its reason."""
    rollout, rollback = awaited.convergence.rollout, awaited.convergence.rollback
    if awaited.error is not None:
        if (rollback or rollout).state == pb.ROLLOUT_STATE_PAUSED:
            return "paused", str(awaited.error)
        return "rolled_back" if awaited.convergence.is_rolled_back else "failed", str(awaited.error)
    if not awaited.is_over or awaited.outlook is None:
        return "pending", ""
    if gate := awaited.outlook.gate:
        return "held" if rollout.state == pb.ROLLOUT_STATE_HELD else "paused", gate
    return "converged", "\n".join(filter(None, (rollout.unplaced, rollout.tolerated, rollout.outdated)))


def _success_line(result: CommandResult) -> str:
    stack, changed = result.stack, sum(service.is_changed for service in result.services.values())
    if held := result.names("held"):
        return f"The deployment of {stack} is held at the canaries of {first_few(held)}"
    if not result.is_changed:
        return f"Nothing has changed in {stack}"
    counts = f"{changed} of {counted(len(result.services), 'service')} changed"
    if result.names("pending"):
        return f"The deployment of {stack} has begun: {counts}. `swarmlet stack wait {stack}` waits for it"
    return f"Deployed {stack}: {counts}"


def _failure_line(result: CommandResult) -> str:
    names = [name for name in result.names("failed", "paused", "rolled_back") if result.services[name].reason]
    line = f"The deployment of {result.stack} has failed" + (f" in {first_few(names)}" if names else "")
    if result.is_undone:
        return f"{line}, and was undone" + (" except as noted above" if result.not_undone else "")
    if result.has_rollback_begun:
        return f"{line}, and so has its rollback"
    return f"{line}, and was not undone" if result.not_undone else line


def _print_json(result: CommandResult, outcome: str, failure: str) -> None:
    rows = [
        {
            "Name": name,
            "Changed": service.is_changed,
            "Outcome": service.outcome,
            "Reason": service.reason,
            "Revision": None,
            "Image": None,
        }
        for name, service in sorted(result.services.items())
    ]
    # The first failure ends all reads, since each would wait for a leader. Nor does Ctrl-C wait for one.
    with suppress(CliError):
        for row in rows if outcome != "interrupted" else ():
            assert result.client is not None
            with suppress(NotFound):
                row |= _running_revision(result.client, str(row["Name"]), str(row["Outcome"]))
    summary = {"Outcome": outcome, "Changed": result.is_changed, "Error": failure}
    click.echo(to_json({**summary, "NotUndone": result.not_undone, "Services": rows}))


def _running_revision(client: Client, name: str, outcome: str) -> dict[str, Any]:
    """Returns the number and image of the service's revision; of the last good one until an update ends."""
    if outcome == "removed":
        return {}
    service = client.get(pb.Service, name)
    revisions = client.read(client.control.ListRevisions, pb.ListRevisionsRequest(reference=name)).revisions
    number, spec = revisions[-1].number, service.spec
    if outcome != "converged" and not has_succeeded(service) and service.last_good.HasField("spec"):
        number, spec = number_before(revisions[-1]) or number, service.last_good.spec
    return {"Revision": number, "Image": spec.task_template.container_spec.image}
