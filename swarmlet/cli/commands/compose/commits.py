"""Notices a checkout that lacks the commit which was deployed last.

A server that deploys with `git pull` never goes back by accident. Here any checkout can be deployed, so a
colleague who has not pulled would undo the others' work.
"""

from __future__ import annotations

from contextlib import suppress

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.cli.client import Client
from swarmlet.cli.errors import CliError
from swarmlet.cli.losses import Warnings
from swarmlet.cli.output.terminal import one_line
from swarmlet.cli.stack_client import cluster_of, result_of
from swarmlet.compose.up.discovery import Origin
from swarmlet.compose.up.git import lacks_commit
from swarmlet.stack.history import read_histories


def warn_if_behind(client: Client, origin: Origin, *, asks: bool) -> None:
    """Raises CliError if a user at a terminal declines. An earlier commit may be meant, so scripts go on."""
    deployed = _deployed_commit(client, origin.name)
    if deployed and lacks_commit(origin.directory, deployed):
        text = (
            f"this checkout lacks commit {deployed[:12]}, which was deployed last, so its changes will be "
            'undone. To keep them, run "git pull" first'
        )
        Warnings().give([one_line(text)], asks=asks)


def _deployed_commit(client: Client, stack: str) -> str:
    """Returns the commit of the last deployment; empty if that is unknown, or after a rollback."""
    with suppress(CliError, SwarmletError):
        histories = result_of(read_histories(cluster_of(client), stack))
        revisions = (entry.revision for history in histories.values() for entry in history.entries)
        deciding = (each for each in revisions if each.is_rollback or each.deployment.key)
        last = max(deciding, key=lambda each: each.created_at.ToNanoseconds(), default=pb.ServiceRevision())
        return last.deployment.commit if last.deployment.stack == stack else ""
    return ""
