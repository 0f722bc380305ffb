"""Decides which version of a file that is mounted by itself a deployment sends."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from swarmlet.compose.up.changes import FileChanges
from swarmlet.compose.up.checkout.archive import Member, read_member
from swarmlet.compose.up.checkout.git import GitFailed, find_checkout
from swarmlet.compose.up.ownership.owners import Owner
from swarmlet.compose.up.ownership.sources import Sources
from swarmlet.compose.up.swarm.deployed import Deployed
from swarmlet.compose.up.sync import replacement


def version_to_send(sources: Sources, deployed: Deployed, source: Path) -> tuple[Member, FileChanges]:
    """Returns this checkout's file, or the deployed one if that is newer. Raises OSError."""
    relative, changes = sources.relative(source), FileChanges(source, sources.shown)
    local = read_member((source, source.stat()))
    content = deployed.single_files[relative]() if relative in deployed.single_files else None
    modified_ns = deployed.modified_ns.get(relative, 0)
    if content == local.data:
        return local._replace(modified_ns=modified_ns), changes
    checkout = None
    with suppress(GitFailed):
        checkout = find_checkout(source.parent, sources.directory)
    if checkout is not None and checkout.tracks(source):
        return local, changes
    changes.is_routine = checkout is None and not sources.is_writable(source)
    before = None if content is None else local._replace(data=content, modified_ns=modified_ns)
    is_listed = sources.owners.of(source, source) is Owner.PROJECT
    stored_ns = sources.stored_ns(source)
    return replacement.choose(
        source, local, before, changes, stored_ns=stored_ns, is_listed=is_listed
    ), changes
