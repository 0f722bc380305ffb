"""Takes, sends, receives and installs snapshots in the background, and shortens the journal.

Used by `node`, whose rounds never wait for any of this. Work on files runs in threads, in steps so small that
they do not hold up the event loop; `core` gets the results as events of the next round.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.raft.consensus import Restoring, StateMachine
from swarmlet.raft.core import Core
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.snapshot import Snapshot, SnapshotCorrupt, SnapshotSource, SnapshotWriter, encoded
from swarmlet.raft.state import IncomingSnapshot, RaftSettings, SnapshotTransfer
from swarmlet.raft.validation import snapshot_error
from swarmlet.raft.worker import Worker
from swarmlet.util.task_set import TaskSet

RETRY_SECONDS = 10.0
FEED_BYTES = 64 << 10
"""How much of a snapshot is parsed at once on the event loop: that takes a few milliseconds."""


log = structlog.get_logger(__name__)


def restore_at_once(machine: StateMachine, source: SnapshotSource) -> None:
    """Restores a snapshot. Blocking. Raises ValueError, SnapshotCorrupt or OSError, with nothing changed."""
    restoring = machine.begin_restore(source.snapshot.last_index)
    for part in source.state():
        restoring.feed(part)
    restoring.finish()


@dataclass(eq=False, kw_only=True)
class SnapshotManager:
    """Takes and transfers snapshots for `state.SnapshotCarrier`. Call it only on the event loop."""

    core: Core = field(init=False)
    """Set before anything is called."""
    files: RaftFiles
    machine: StateMachine
    settings: RaftSettings
    files_thread: Worker
    transfer_thread: Worker
    on_core: Callable[[Callable[[], None]], None]
    """Queues a call for the next round."""
    _background: TaskSet = field(init=False, default_factory=TaskSet)
    _taking: asyncio.Task[None] | None = field(init=False, default=None)
    _rewriting: asyncio.Task[OSError | None] | None = field(init=False, default=None)
    _not_before: float = field(init=False, default=float("-inf"))
    _writers: dict[IncomingSnapshot, SnapshotWriter] = field(init=False, default_factory=dict)
    _lock: threading.Lock = field(init=False, default_factory=threading.Lock)

    def __post_init__(self) -> None:
        self._stored_index = self.files.snapshot.last_index if self.files.snapshot is not None else 0
        source = self.files.snapshot_file.open()
        self._kept_bytes = source.size if source is not None else 0

    def start_due_work(self) -> None:
        """Starts a snapshot or a rewrite of the journal if one is due. Called once per round."""
        is_snapshot_due = self._taking is None and self.core.snapshot_is_due(self._kept_bytes)
        is_rewrite_due = self._rewriting is None and self.files.journal.may_shrink
        if not (is_snapshot_due or is_rewrite_due) or asyncio.get_running_loop().time() < self._not_before:
            return
        if is_snapshot_due:
            self._taking = self._background.spawn(self._take_snapshot())
        if is_rewrite_due:
            self._rewriting = self._background.spawn(self._rewrite_journal())

    async def close(self) -> None:
        await self._background.cancel()

    def discard_leftovers(self) -> None:
        """Removes the files of unfinished transfers. Blocking. Call it when the threads have ended."""
        for writer in self._writers.values():
            writer.discard()
        self._writers.clear()

    async def _take_snapshot(self) -> None:
        try:
            covered, state = self.core.begin_snapshot()
            self._kept_bytes = await self.files_thread.run(lambda: self._write(covered, state))
        except Exception as error:
            # The log grows until a snapshot can be written again, for example once the disk has space.
            if isinstance(error, OSError):
                log.error("cannot write a snapshot", error=str(error), retry_seconds=RETRY_SECONDS)
            else:
                log.exception("cannot write a snapshot", retry_seconds=RETRY_SECONDS)
            self._not_before = asyncio.get_running_loop().time() + RETRY_SECONDS
        else:
            # Until then the core considers a snapshot due, so `_taking` must last.
            await self._in_round(lambda: self.core.finish_snapshot(covered.last_index))
        finally:
            self._taking = None

    def _write(self, covered: Snapshot, state: Iterator[bytes]) -> int:
        """Writes the snapshot and returns its size in bytes."""
        writer, size = self.files.snapshot_file.create(), 0
        try:
            for part in encoded(covered, state):
                writer.write(part)
                size += len(part)
            writer.finish()
            self.keep(covered.last_index, writer)
        finally:
            writer.discard()
        return size

    def keep(self, last_index: int, writer: SnapshotWriter) -> None:
        """Makes the written snapshot the current one, unless that is as new.

        Runs in a thread. This manager's own snapshot and the leader's may be ready together.
        """
        with self._lock:
            if last_index > self._stored_index:
                self.files.snapshot_file.keep(writer)
                self._stored_index = last_index
            else:
                writer.discard()

    async def _rewrite_journal(self) -> OSError | None:
        """Compacts the journal into a new file. Returns the error if that file could not be written."""
        journal = self.files.journal
        try:
            # As an event of a round: otherwise a sync may be using the journal.
            rewrite = await self._in_round(journal.begin_rewrite)
            try:
                await self.files_thread.run(rewrite.write)
            except OSError as error:
                await self._in_round(lambda: journal.abandon_rewrite(rewrite))
                log.error("cannot shorten the journal", error=str(error), retry_seconds=RETRY_SECONDS)
                self._not_before = asyncio.get_running_loop().time() + RETRY_SECONDS
                return error
            await self._in_round(lambda: journal.finish_rewrite(rewrite))
            return None
        finally:
            self._rewriting = None

    async def _in_round[R](self, call: Callable[[], R]) -> R:
        """Runs `call` in the next round, and returns its result."""
        done: asyncio.Future[R] = asyncio.get_running_loop().create_future()

        def run() -> None:
            if not done.done():
                done.set_result(call())

        self.on_core(run)
        return await done

    async def reseal(self, next_round: Callable[[], Awaitable[None]]) -> None:
        """Re-encrypts the journal and the snapshot with the current key.

        Raises OSError, or Unavailable when this manager stops.
        """
        current = self.files.keys.current
        while self.files.journal.key_id != current.id:
            if self._rewriting is None:
                self._rewriting = self._background.spawn(self._rewrite_journal())
            rewriting = self._rewriting
            await asyncio.wait({rewriting})
            if rewriting.cancelled():
                raise Unavailable("this manager is stopping")
            if error := rewriting.result():
                raise error
            await next_round()
        await self.files_thread.run(self._reseal_snapshot)

    def _reseal_snapshot(self) -> None:
        with self._lock:
            self.files.snapshot_file.reseal()

    def read_part(self, peer: str, transfer: SnapshotTransfer) -> None:
        self._background.spawn(self._read_part(peer, transfer))

    async def _read_part(self, peer: str, transfer: SnapshotTransfer) -> None:
        """Reads the next snapshot chunk for a follower in a thread, and passes it to the core."""
        offset = transfer.acknowledged

        def read() -> bytes:
            if transfer.source is None:
                transfer.source = self.files.snapshot_file.open()
                if transfer.source is None:
                    raise SnapshotCorrupt("the snapshot file is gone")
            return transfer.source.read(offset, self.settings.snapshot_chunk_bytes)

        try:
            data = await self.transfer_thread.run(read)
        except Exception:
            log.exception("the snapshot for a manager cannot be read", manager=peer)
            self.on_core(lambda: self.core.part_not_read(peer, transfer))
            return
        self.on_core(lambda: self.core.part_read(peer, transfer, offset, data))

    def write_part(self, incoming: IncomingSnapshot, chunk: pb.SnapshotChunk) -> None:
        self._background.spawn(self._write_part(incoming, chunk))

    async def _write_part(self, incoming: IncomingSnapshot, chunk: pb.SnapshotChunk) -> None:
        """Writes a received chunk in a thread, and installs the snapshot after the last chunk."""
        try:
            await self.transfer_thread.run(lambda: self._append_chunk(incoming, chunk))
        except Exception as error:
            self._fail(error)
            return
        self.on_core(lambda: self.core.part_written(incoming, chunk))
        if chunk.last:
            await self._install(incoming)

    def _append_chunk(self, incoming: IncomingSnapshot, chunk: pb.SnapshotChunk) -> None:
        writer = self._writers.get(incoming)
        if writer is None:
            # An earlier snapshot that is still incomplete is discarded.
            self.discard_leftovers()
            writer = self._writers[incoming] = self.files.snapshot_file.create()
        writer.write(chunk.data)

    async def _install(self, incoming: IncomingSnapshot) -> None:
        writer = self._writers.pop(incoming, None)
        if writer is None:
            # It was discarded, since a newer snapshot has begun to arrive.
            return
        try:
            covered, restoring = await self._verify(writer, incoming)
            await self.transfer_thread.run(lambda: self.keep(covered.last_index, writer))
        except asyncio.CancelledError:
            # A thread may still write to the file: it is discarded when the threads have ended.
            self._writers[incoming] = writer
            raise
        except SnapshotCorrupt as error:
            log.error("snapshot refused", sender=incoming.sender, error=str(error))
            self.on_core(lambda: self.core.refuse_snapshot(incoming))
            writer.discard()
        except Exception as error:
            self._fail(error)
            writer.discard()
        else:
            self._kept_bytes = incoming.size
            await self._in_round(lambda: self.core.install(incoming.sender, covered, restoring.finish))
            while restoring.free_some():  # noqa: ASYNC110 - nothing is waited for
                await asyncio.sleep(0)

    async def _verify(self, writer: SnapshotWriter, incoming: IncomingSnapshot) -> tuple[Snapshot, Restoring]:
        """Verifies a received snapshot, and loads it into a new state that is not in use yet.

        Raises SnapshotCorrupt, ValueError or OSError.
        """
        await self.transfer_thread.run(writer.finish)
        reader = writer.reader()
        reason = snapshot_error(reader.snapshot, incoming.last_index, incoming.last_term)
        if reason is not None:
            raise SnapshotCorrupt(f"the snapshot from manager {incoming.sender} is refused: {reason}")
        restoring = self.machine.begin_restore(reader.snapshot.last_index)
        state = reader.state()
        while (part := await self.transfer_thread.run(lambda: next(state, None))) is not None:
            for start in range(0, len(part), FEED_BYTES):
                restoring.feed(part[start : start + FEED_BYTES])
                await asyncio.sleep(0)
        return reader.snapshot, restoring

    def _fail(self, error: Exception) -> None:
        """Stops this manager because it cannot store the leader's snapshot."""

        def stop() -> None:
            raise error

        self.on_core(stop)
