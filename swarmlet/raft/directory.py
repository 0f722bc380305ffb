"""One manager's files: the journal and the snapshot in a directory, opened together.

Used by `node`, and by the daemon for work on the files while no manager runs.
"""

from pathlib import Path

from swarmlet.api.errors import SwarmletError
from swarmlet.ca.keyring import KeyRing
from swarmlet.raft.snapshot import SnapshotFile
from swarmlet.raft.wal import Journal, JournalCorrupt
from swarmlet.raft.watermark import WatermarkFile
from swarmlet.util.files import replace_file, sync_directory

JOURNAL, SNAPSHOT, WATERMARK, DIVERGED = "journal", "snapshot", "watermark", "diverged"


class LogDiverged(SwarmletError):
    """The leader's log contradicts entries that are committed here: other managers have lost them."""


class RaftFiles:
    """Journal and snapshot of one manager in a directory. Blocking."""

    def __init__(self, directory: Path, keys: KeyRing) -> None:
        """Opens the journal and the snapshot.

        Raises JournalCorrupt, SnapshotCorrupt, LogDiverged, SealBroken (a key is missing) or OSError.
        """
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        # A process that was killed may have renamed a file without syncing the directory.
        sync_directory(directory)
        sync_directory(directory.parent)
        check_not_diverged(directory)
        self.keys = keys
        self.snapshot_file = SnapshotFile(directory / SNAPSHOT, keys)
        self.snapshot_file.remove_leftovers()
        self.snapshot = self.snapshot_file.load()
        self.journal = open_journal(directory, keys)

    @property
    def is_empty(self) -> bool:
        return self.snapshot is None and len(self.journal) == 0


def open_journal(directory: Path, keys: KeyRing, *, read_only: bool = False) -> Journal:
    """Opens the directory's journal.

    Raises JournalCorrupt if the journal lacks what was synced to it, and what `Journal` raises.
    """
    path = directory / JOURNAL
    if not path.exists() and any((directory / name).exists() for name in (SNAPSHOT, WATERMARK)):
        raise JournalCorrupt(f"{path} is missing, and with it changes that this manager had acknowledged")
    return Journal(path, keys, read_only=read_only, watermark=WatermarkFile(directory / WATERMARK))


def note_diverged(directory: Path, error: LogDiverged) -> None:
    """Marks the log as diverged on disk, so that a restarted manager refuses to use it."""
    replace_file(directory / DIVERGED, [error.message.encode()])


def check_not_diverged(directory: Path) -> None:
    """Raises LogDiverged if an earlier run has recorded that this log differs from the leader's."""
    if (directory / DIVERGED).exists():
        raise LogDiverged((directory / DIVERGED).read_text(errors="replace"))
