"""Clones projects and reads the files that they send."""

from pathlib import Path

from swarmlet.compose.up.checkout.archive import read_archive
from tests.unit.compose.up.temporary_projects import git

SQLITE = b"SQLite format 3\0rows"


def packed(translation):
    return b"".join(config.data for config in translation.stack.configs)


def sent(translation):
    members = read_archive(packed(translation), Path()).members
    files = {str(path): each.data for path, each in members.items() if not each.is_folder}
    return {path: data for path, data in files.items() if path not in ("compose.yaml", ".gitignore")}


def said(translation):
    return "\n".join(map(str, translation.notices_of(["web"])))


def clone(folder, *options):
    git(folder.parent, "clone", *options, f"file://{folder}", "clone")
    return folder.parent / "clone"
