"""Keeps a task's output in two files of limited size, and reads it as lines with times.

Called by the process runtime. The program writes raw lines straight into `stdout.log` and `stderr.log`, so
that it does not depend on a running daemon. Once a second, and at every read, the daemon records the size of
each file and the time (`LogClock`, in `log-times`). A line has the time of the first record that covers it,
for every reader and every daemon.

A file above 10 MiB loses its older half: its blocks are freed by punching a hole, so offsets stay and nothing
that the program writes meanwhile is lost. On file systems without holes, the file is emptied.
"""

import asyncio
import bisect
import ctypes
import heapq
import itertools
import os
import threading
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator
from concurrent.futures import Executor
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from swarmlet.api import pb
from swarmlet.runtime.base import LogRecord

LOG_FILES = {pb.LOG_STREAM_STDOUT: "stdout.log", pb.LOG_STREAM_STDERR: "stderr.log"}
LOG_BYTES_MAX = 10 << 20
LINE_BYTES_MAX = 64 << 10
"""Longer lines are split into records of this size."""
_FOLLOW_SECONDS = 0.1
_CHUNK_BYTES = 256 << 10
_BATCH_RECORDS = 1000
_NOTES_MAX = 4096
_TIMES = "log-times"
_FALLOC_FL_KEEP_SIZE = 1
_FALLOC_FL_PUNCH_HOLE = 2

_libc = ctypes.CDLL(None, use_errno=True)


class LogClock:
    """Records when the log files of one task reached which size. Blocking; thread-safe."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        self._notes: dict[int, list[tuple[int, float]]] | None = None
        """Size and time; None: not read from the directory yet."""

    def note(self, bytes_max: int = LOG_BYTES_MAX) -> None:
        """Records the present sizes and limits the files. The runtime calls it once a second."""
        for stream, name in LOG_FILES.items():
            path = self._directory / name
            try:
                status = self.record_size(stream, path)
            except FileNotFoundError:
                continue
            if status.st_blocks * 512 > bytes_max:
                _drop_older_half(path, status.st_size, bytes_max // 2)

    def record_size(self, stream: int, log: Path | int) -> os.stat_result:
        """Records the size of the file with this path or descriptor, and returns its status."""
        with self._lock:
            # Under the lock: a size that is recorded after a larger one means that the file was emptied.
            status, notes = os.stat(log), self._known()  # noqa: PTH116 - it may be a descriptor
            if not _add(notes[stream], status.st_size, status.st_mtime):
                return status
            is_long = len(notes[stream]) > _NOTES_MAX
            if is_long:
                del notes[stream][: _NOTES_MAX // 2 : 2]
            # Removed with the task, or the disk is full: the log must be read and limited all the same.
            with suppress(OSError), (self._directory / _TIMES).open("w" if is_long else "a") as file:
                written = notes if is_long else {stream: notes[stream][-1:]}
                file.writelines(f"{s} {size} {time!r}\n" for s in written for size, time in written[s])
        return status

    def time_of(self, stream: int, line_start: int) -> datetime:
        """The time of a line that starts at this offset, by the recorded sizes."""
        with self._lock:
            notes = self._known()[stream]
            index = bisect.bisect_right(notes, line_start, key=lambda note: note[0])
            return datetime.fromtimestamp(notes[min(index, len(notes) - 1)][1], UTC)

    def _known(self) -> dict[int, list[tuple[int, float]]]:
        """The recorded sizes, including those of earlier daemons."""
        if self._notes is None:
            self._notes = {stream: [] for stream in LOG_FILES}
            path = self._directory / _TIMES
            for line in path.read_text().splitlines() if path.exists() else ():
                try:
                    stream, size, time = line.split()
                    _add(self._notes[int(stream)], int(size), float(time))
                except ValueError, KeyError:
                    continue  # torn by a crash
        return self._notes


def _add(notes: list[tuple[int, float]], size: int, time: float) -> bool:
    """Appends a note of the size. Returns False when nothing was written since the last note."""
    if notes and size < notes[-1][0]:
        notes.clear()
    if notes and size == notes[-1][0]:
        return False
    notes.append((size, time))
    return True


class LogFile:
    """Reads one file forward, line by line. Blocking."""

    def __init__(self, path: Path, stream: pb.LogStream.ValueType, clock: LogClock) -> None:
        self._path = path
        self._stream = stream
        self._clock = clock
        self._offset = 0
        self._rest = b""

    def lines(self) -> Iterator[LogRecord]:
        """Yields the complete lines from where the last call stopped to the present end."""
        try:
            file = self._path.open("rb", buffering=0)
        except FileNotFoundError:
            return
        with file:
            status = self._clock.record_size(self._stream, file.fileno())
            if status.st_size < self._offset:
                self._offset, self._rest = 0, b""
            first = self._first_byte(file.fileno(), status.st_size)
            starts_torn = first > self._offset
            if starts_torn:
                self._offset, self._rest = first, b""
            # What is written from now on has no time yet, and is left to the next call.
            while chunk := os.pread(
                file.fileno(), min(_CHUNK_BYTES, status.st_size - self._offset), self._offset
            ):
                position = self._offset - len(self._rest)
                self._offset += len(chunk)
                *complete, self._rest = (self._rest + chunk).split(b"\n")
                if len(self._rest) > LINE_BYTES_MAX:
                    complete.append(self._rest)
                    self._rest = b""
                for line in complete:
                    time = self._clock.time_of(self._stream, position)
                    position += len(line) + 1
                    if starts_torn:  # the end of a line whose beginning was dropped
                        starts_torn = False
                        continue
                    yield from self._split_line(time, line)

    def rest(self) -> Iterator[LogRecord]:
        """The last line, when it has no newline."""
        rest, self._rest = self._rest, b""
        if rest:
            yield from self._split_line(self._clock.time_of(self._stream, self._offset - 1), rest)

    def _split_line(self, time: datetime, line: bytes) -> Iterator[LogRecord]:
        """Splits a line into records of at most LINE_BYTES_MAX."""
        for start in range(0, len(line) or 1, LINE_BYTES_MAX):
            yield LogRecord(time, self._stream, line[start : start + LINE_BYTES_MAX])

    @staticmethod
    def _first_byte(descriptor: int, size: int) -> int:
        """Returns the offset of the first data after the hole that trimming has left; 0 if unknown."""
        try:
            return os.lseek(descriptor, 0, os.SEEK_DATA) if size else 0
        except OSError:
            return 0


async def read_logs(
    directory: Path,
    options: pb.LogOptions,
    *,
    clock: LogClock,
    has_ended: asyncio.Event,
    executor: Executor,
) -> AsyncIterator[LogRecord]:
    """The lines of a task, merged by time; with `follow`, until `has_ended` and everything was read.

    If neither stdout nor stderr is requested, both are read.
    """
    both = options.stdout == options.stderr
    desired = {pb.LOG_STREAM_STDOUT: options.stdout or both, pb.LOG_STREAM_STDERR: options.stderr or both}
    files = [
        LogFile(directory / name, stream, clock) for stream, name in LOG_FILES.items() if desired[stream]
    ]
    since = options.since.ToDatetime(tzinfo=UTC) if options.HasField("since") else None
    loop = asyncio.get_running_loop()

    history = _history(files, options, since)
    while batch := await loop.run_in_executor(executor, lambda: [*itertools.islice(history, _BATCH_RECORDS)]):
        for record in batch:
            yield record
    if not options.follow:
        return
    while True:
        was_ended = has_ended.is_set()
        updates = itertools.chain.from_iterable(_read(file, until_eof=was_ended) for file in files)
        for record in await loop.run_in_executor(executor, list, updates):
            yield record
        if was_ended:
            return
        try:
            async with asyncio.timeout(_FOLLOW_SECONDS):
                await has_ended.wait()
        except TimeoutError:
            continue


def _history(files: list[LogFile], options: pb.LogOptions, since: datetime | None) -> Iterator[LogRecord]:
    """Yields past lines, merged by time. Lazy: the files are read in the thread that iterates it."""
    merged: Iterable[LogRecord] = heapq.merge(
        *(_read(file, until_eof=not options.follow) for file in files), key=lambda record: record.timestamp
    )
    desired = (record for record in merged if since is None or record.timestamp >= since)
    yield from desired if options.tail < 0 else deque(desired, maxlen=options.tail)


def _read(file: LogFile, *, until_eof: bool) -> Iterator[LogRecord]:
    """Returns the file's new lines; with `until_eof`, also a last one without a newline."""
    return itertools.chain(file.lines(), file.rest() if until_eof else ())


def _drop_older_half(path: Path, size: int, keep_bytes: int) -> None:
    """Punches a hole over all but the file's last `keep_bytes`, or empties the file if that fails."""
    descriptor = os.open(path, os.O_RDWR)
    try:
        mode = _FALLOC_FL_PUNCH_HOLE | _FALLOC_FL_KEEP_SIZE
        length = ctypes.c_long(max(0, size - keep_bytes))
        if _libc.fallocate(descriptor, mode, ctypes.c_long(0), length) != 0:
            os.ftruncate(descriptor, 0)
    finally:
        os.close(descriptor)
