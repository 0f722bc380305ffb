"""Decides whether a deployment sends the local or the deployed version of a file that is mounted by itself.

Several checkouts may deploy one project, and each has its own copy of an untracked file, such as a settings
file. Always sending the local copy would let a stale checkout silently undo a newer deployment. So a tracked
file is always sent, as `git pull` would update it, and for any other file `replacement` compares the times of
modification. `contents` applies the same rule to the files of a folder.

Only versions that were sent are compared here. What a task has written is protected on its node.
"""

from contextlib import suppress
from pathlib import Path

from swarmlet.api import pb
from swarmlet.compose.up.changes import FileChanges
from swarmlet.compose.up.checkout.archive import Member, read_archive, read_member
from swarmlet.compose.up.checkout.git import GitFailed, find_checkout
from swarmlet.compose.up.ownership.owners import Owner
from swarmlet.compose.up.ownership.sources import Sources
from swarmlet.compose.up.swarm.deployed import Deployed
from swarmlet.compose.up.sync import replacement


def version_to_send(sources: Sources, deployed: Deployed, source: Path) -> tuple[Member, FileChanges]:
    """Returns the version of the file to send, and the changes to report. Raises OSError.

    That is the local file, unless it is untracked, not listed below `files`, and older than the deployed one.
    """
    relative, changes = sources.relative(source), FileChanges(source, sources.shown)
    local = read_member((source, source.stat()))
    local = local.with_umask_of(_deployed_mode(deployed, relative) or local.mode)
    content = deployed.single_files[relative]() if relative in deployed.single_files else None
    modified_ns = deployed.modified_ns.get(relative, 0)
    if content == local.data:
        # Keep the recorded time: a fresh copy of the same content must not outrank an edit made elsewhere.
        return local._replace(modified_ns=modified_ns), changes
    # If git fails, the file is not known to be tracked, so the times decide.
    checkout = None
    with suppress(GitFailed):
        checkout = find_checkout(source.parent, sources.directory)
    if checkout is not None and checkout.tracks(source):
        # The commit decides, even an earlier one. The file's time only says when git checked it out.
        return local, changes
    # Without git, replacing a read-only file is an ordinary edit, and needs no warning.
    changes.is_routine = checkout is None and not sources.is_writable(source)
    # Only the deployed content and time are compared or kept; the mode is the local one.
    before = None if content is None else local._replace(data=content, modified_ns=modified_ns)
    # Listing the file below `files` lets even an older version replace the deployed one, with a warning.
    is_listed = sources.owners.of(source, source) is Owner.PROJECT
    stored_ns = sources.stored_ns(source)
    return replacement.choose(
        source, local, before, changes, stored_ns=stored_ns, is_listed=is_listed
    ), changes


def _deployed_mode(deployed: Deployed, relative: str) -> int:
    """Returns the mode of the deployed file, which is in an archive or a plain config; 0 if there is none."""
    for data in deployed.archives.get(relative, list)():
        if archive := read_archive(data, Path()):
            return archive.members[Path()].mode
    return deployed.targets.get(relative, pb.FileTarget()).mode
