"""Clones projects and reads the files that they send."""

from pathlib import Path

from swarmlet.compose.up.checkout.archive import read_archive
from tests.unit.compose.up.temporary_projects import git

SQLITE = b"SQLite format 3\0rows"


def packed(translation):
    """Returns the archive that the translation's configs hold."""
    return b"".join(config.data for config in translation.stack.configs)


def sent(translation):
    """Returns the sent files' contents by path, except compose.yaml and .gitignore."""
    members = read_archive(packed(translation), Path()).members
    files = {str(path): member.data for path, member in members.items() if not member.is_folder}
    return {path: data for path, data in files.items() if path not in ("compose.yaml", ".gitignore")}


def notice_text(translation):
    """Returns the notices for the service "web", one per line."""
    return "\n".join(map(str, translation.notices_of(["web"])))


def clone(folder, *options):
    git(folder.parent, "clone", *options, f"file://{folder}", "clone")
    return folder.parent / "clone"
