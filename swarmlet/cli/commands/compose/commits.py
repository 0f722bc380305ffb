"""Detects a checkout that lacks the commit which was deployed last.

A server that deploys with `git pull` never goes back by accident. Here any checkout can be deployed, so a
colleague who has not pulled would undo the others' work.
"""

from contextlib import suppress

from swarmlet.api.errors import SwarmletError
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.losses import Warnings
from swarmlet.client.stack_client import cluster_of, result_of
from swarmlet.compose.up.checkout.git import head_commit, lacks_commit
from swarmlet.compose.up.loading.discovery import Origin
from swarmlet.rules.commands.notices import Notice
from swarmlet.stack.history import ServiceHistory, read_histories

_REMEDY = 'To keep them, get that commit, as with "git pull --no-rebase", and run "swarmlet compose up" again'


def check_commit(client: Client, origin: Origin, *, is_partial: bool, asks: bool = True) -> str:
    """Warns if the checkout lacks the deployed commit, and returns the commit to record.

    An earlier commit may be intended, so scripts continue. After a partial deployment, the rest still has
    the missing commit, which then stays on record. Raises CliError if a user at a terminal declines.
    """
    head = head_commit(origin.directory)
    deployed = deployed_commit(client, origin.name) if head else ""
    if deployed in ("", head) or not lacks_commit(origin.directory, deployed):
        return head
    text = (
        f"this checkout lacks commit {deployed[:12]}, which was deployed last, so its changes will be undone"
    )
    Warnings().confirm(Notice(text, _REMEDY), asks=asks)
    return deployed if is_partial else head


def deployed_commit(client: Client, stack: str) -> str:
    """Returns the commit of the last deployment that has one and was not undone; empty if there is none."""
    with suppress(CliError, SwarmletError):
        histories = result_of(read_histories(cluster_of(client), stack)).values()
        # The service that was changed last decides, since a rollback leaves migrations as they are.
        last = max(histories, key=_last_change_ns)
        deployments = (
            revision.deployment for revision in last.deployments if revision.deployment.stack == stack
        )
        return next((deployment.commit for deployment in deployments if deployment.commit), "")
    return ""


def _last_change_ns(history: ServiceHistory) -> int:
    """Returns the time of the service's last rollback or deployment with a commit, or 0."""
    revisions = (entry.revision for entry in history.entries)
    deciding = (revision for revision in revisions if revision.is_rollback or revision.deployment.commit)
    return max((revision.created_at.ToNanoseconds() for revision in deciding), default=0)
