"""Decides whether this checkout's version of an untracked file replaces the deployed one.

Git cannot order the two, so their times of modification do. That of the deployed one was recorded when its
content was first sent. So it does not matter who has deployed other files since, or when.

Times can err both ways. A fresh copy of old content counts as newer, so every replacement is named. An
earlier version that is unpacked on purpose counts as older, so `touch` and `files` override the rule.
"""

import time
from pathlib import Path

from swarmlet.compose.up.changes import FileChanges
from swarmlet.compose.up.checkout.archive import Member

_RECENT_EDIT_NS = 600 * 10**9


def choose(
    path: Path,
    local: Member,
    deployed: Member | None,
    changes: FileChanges,
    *,
    stored_ns: int,
    is_listed: bool,
) -> Member:
    """Returns the local file, or the deployed one if that is newer and the path is not listed.

    Records the outcome in `changes`. Raises OSError.
    `stored_ns` is when the swarm got the deployed version. `is_listed` says that it is below `files`.
    """
    status = path.stat() if path == changes.source else path.lstat()
    dated = local._replace(modified_ns=min(status.st_mtime_ns, time.time_ns()))
    if deployed is None or deployed.is_folder:
        return dated
    if (local.type, local.data) == (deployed.type, deployed.data):
        return local._replace(modified_ns=deployed.modified_ns or dated.modified_ns)
    if deployed.modified_ns:
        is_older = _is_before(status.st_mtime_ns, deployed.modified_ns)
    else:
        # Earlier releases recorded no time. Then a file is older if it has lain here untouched since before.
        is_older = _is_before(max(status.st_mtime_ns, status.st_ctime_ns), stored_ns)
    if is_older and not is_listed:
        changes.held_back.add(path)
        return deployed._replace(git=local.git)
    if is_older:
        changes.downgraded.add(path)
    elif not is_listed:
        changes.replaced.add(path)
    return dated


def _is_before(local_ns: int, deployed_ns: int) -> bool:
    """Whether the local time is earlier than the deployed one.

    A deployed time in the future means clock skew. A recent local edit then still counts as newer.
    """
    now_ns = time.time_ns()
    return local_ns < (deployed_ns if deployed_ns <= now_ns else now_ns - _RECENT_EDIT_NS)
