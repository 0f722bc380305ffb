"""Reads which files git tracks on the old server. That tells a deleted file from one that is new here."""

import os
import posixpath
from functools import cache
from pathlib import PurePosixPath

from swarmlet.compose.up.checkout.git import SUBMODULE_MODE, GitFailed, parse_index
from swarmlet.migration.compose.old_server import OldServer

type Index = dict[PurePosixPath, str]
"""Git's id of each tracked file's content."""


class Tracking:
    """A cached reader of git's indexes on the old server. Methods raise CliError."""

    def __init__(self, server: OldServer) -> None:
        self._server = server
        self._index_of = cache(self._read_index)

    def files_in(self, folder: PurePosixPath) -> Index | None:
        """Returns what git tracks in the old server's folder, by relative path; None if that is nothing."""
        index = next(filter(None, map(self._index_of, (folder, *folder.parents))), {})
        inside = {path.relative_to(folder): blob for path, blob in index.items() if folder in path.parents}
        return inside or None

    def _read_index(self, repository: PurePosixPath) -> Index:
        """Returns the files of the checkout and its submodules by absolute path; none for another folder."""
        data = self._server.read_file(str(repository / ".git/index"))
        if data is None and (link := self._server.read_file(str(repository / ".git"))):
            # A submodule or a worktree names the folder that has its index.
            git_directory = os.fsdecode(link).removeprefix("gitdir:").strip()
            data = self._server.read_file(posixpath.normpath(repository / git_directory / "index"))
        try:
            entries = parse_index(data) if data else {}
        except GitFailed:
            return {}
        index: Index = {}
        for name, (mode, blob) in entries.items():
            index |= (
                self._index_of(repository / name) if mode == SUBMODULE_MODE else {repository / name: blob}
            )
        return index
