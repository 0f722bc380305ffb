"""Records which daemon owns the secrets and configs in memory, in links beside them.

A node's files are named by its id, which changes when it joins another swarm or loses its state
directory. A link that is named by the state directory points to them, so that the next daemon there
finds old files. Called by the daemon and the lab; blocking.
"""

import contextlib
import hashlib
import os
import re
import shutil
from pathlib import Path

from swarmlet.runtime.task_files import TaskFiles, is_own_directory, memory_directories


def keep_only(owner: str, state: Path) -> None:
    """Links the daemon's state directory to this owner's files, and removes those of an earlier owner."""
    name = TaskFiles(owner).name
    for base in memory_directories():
        link = base / _link_name(state)
        if _own_link_target(link) == name:
            continue
        _remove(link)
        with contextlib.suppress(OSError):  # files cannot be created there either
            link.symlink_to(name)


def remove_all(state: Path) -> None:
    """Removes all files of the daemon with this state directory."""
    for base in memory_directories():
        _remove(base / _link_name(state))


def remove_dangling_links(state: Path) -> None:
    """Removes links without files, when the daemon ends."""
    for base in memory_directories():
        link = base / _link_name(state)
        if _own_link_target(link) and not link.exists():
            link.unlink(missing_ok=True)


def _remove(link: Path) -> None:
    """Removes one of our links, and the directory that it points to."""
    if name := _own_link_target(link):
        if is_own_directory(link.parent / name):
            shutil.rmtree(link.parent / name, ignore_errors=True)
        link.unlink(missing_ok=True)


def _own_link_target(link: Path) -> str:
    """The link's target if the link is ours: all users may write to these directories."""
    try:
        name = str(link.readlink())
        is_ours = link.lstat().st_uid == os.getuid()
    except OSError:
        return ""
    return name if is_ours and re.fullmatch(rf"swarmlet-{os.getuid()}-[0-9a-f]+", name) else ""


def _link_name(state: Path) -> str:
    """Returns the name of the link for this state directory."""
    return f".swarmlet-{os.getuid()}-{hashlib.sha256(os.fsencode(state.resolve())).hexdigest()[:16]}"
