"""Turns an engine's log stream into lines.

Called by `api.engine`. An engine cuts long lines into parts of 16 KiB, each with its own time;
here they are joined again.
"""

import asyncio
import collections
import re
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final
from urllib.parse import unquote_plus

import aiohttp

from swarmlet.api import pb
from swarmlet.runtime.base import LogRecord
from swarmlet.runtime.docker.api.connection import EngineRefused

PART_BYTES: Final = 16 << 10
"""The length at which the engine cuts lines."""
LINE_BYTES_MAX: Final = 64 * PART_BYTES
"""Longer lines are split."""
_FRAME_HEADER_BYTES = 8
_STREAMS = {1: pb.LOG_STREAM_STDOUT, 2: pb.LOG_STREAM_STDERR}
# Engines before 25 may report the times of the `local` log driver in their own time zone.
_TIME = re.compile(rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d) ")


async def framed_records(raw: aiohttp.StreamReader, *, with_details: bool) -> AsyncIterator[LogRecord]:
    """Yields the log records of a container without a terminal; reads `raw` to its end.

    A frame has a byte for the stream, three of padding, four for the length, and one message. Raises
    EngineRefused with the engine's message, sent in a third stream, when it cannot continue.
    """
    lines: dict[int, _Line] = {}
    while True:
        try:
            header = await raw.readexactly(_FRAME_HEADER_BYTES)
            payload = await raw.readexactly(int.from_bytes(header[4:], "big"))
        except asyncio.IncompleteReadError:
            break
        if header[0] not in _STREAMS:
            raise EngineRefused(500, payload.decode(errors="replace").strip())
        part = _Line.parse(payload, with_details)
        if part is None:
            continue
        line = lines.setdefault(header[0], part)
        if line is not part:
            line.data += part.data
        if line.data.endswith(b"\n") or len(line.data) >= LINE_BYTES_MAX:
            yield lines.pop(header[0]).record(_STREAMS[header[0]])
    for stream, line in lines.items():
        yield line.record(_STREAMS[stream])


async def terminal_records(raw: aiohttp.StreamReader, *, with_details: bool) -> AsyncIterator[LogRecord]:
    """Yields the log records of a container with a terminal: no frames; each part of a line has its time."""
    async for text in _terminal_lines(raw, with_details):
        line = _Line.parse(text, with_details)
        if line is not None:
            line.data = _join_parts(text, len(text) - len(line.data))
            yield line.record(pb.LOG_STREAM_STDOUT)


@dataclass
class _Line:
    timestamp: datetime
    details: Mapping[str, str]
    data: bytearray

    @classmethod
    def parse(cls, message: bytes, with_details: bool) -> _Line | None:
        """Parses the start of a line: time, details if requested, and text.

        Details are `a=b,c=d`, escaped as in a URL, or nothing.
        """
        time, _, data = message.partition(b" ")
        details: dict[str, str] = {}
        if with_details:
            reported, _, data = data.partition(b" ")
            pairs = (pair.partition("=") for pair in reported.decode("ascii", "replace").split(",") if pair)
            details = {unquote_plus(key): unquote_plus(value) for key, _, value in pairs}
        try:
            # Nanoseconds are more than a datetime holds: they are cut off.
            timestamp = datetime.fromisoformat(time.decode("ascii")).astimezone(UTC)
        except ValueError:
            return None
        return cls(timestamp, details, bytearray(data))

    def record(self, stream: pb.LogStream.ValueType) -> LogRecord:
        """Returns the line as a LogRecord, without its line ending."""
        line = bytes(self.data.removesuffix(b"\n"))
        return LogRecord(self.timestamp, stream, line.removesuffix(b"\r"), self.details, line.endswith(b"\r"))


async def _terminal_lines(raw: aiohttp.StreamReader, with_details: bool) -> AsyncIterator[bytes]:
    """Yields lines without their newline; one that is too long is cut between two of the engine's parts."""
    unfinished = bytearray()
    async for chunk in raw.iter_any():
        start = 0
        while (end := chunk.find(b"\n", start)) >= 0:
            yield bytes(unfinished + chunk[start:end])
            unfinished.clear()
            start = end + 1
        unfinished += chunk[start:]
        while len(unfinished) > 2 * LINE_BYTES_MAX:
            line = _Line.parse(bytes(unfinished), with_details)
            before = 0 if line is None else len(unfinished) - len(line.data)
            cut_at = LINE_BYTES_MAX // PART_BYTES * (before + PART_BYTES)
            yield bytes(unfinished[:cut_at])
            prefix = unfinished[:before]
            del unfinished[:cut_at]
            if not _TIME.match(unfinished):
                unfinished[:0] = prefix
    if unfinished:
        yield bytes(unfinished)


def _join_parts(text: bytes, before: int) -> bytearray:
    """Joins the parts of a line, without the `before` bytes (a time and more) that precede each part."""
    step = before + PART_BYTES
    starts = range(0, len(text), step)
    if not all(_TIME.match(text, start) for start in starts):
        return bytearray(text[before:])
    return bytearray().join(text[start + before : start + step] for start in starts)


async def whole_lines(
    options: pb.LogOptions, read: Callable[[pb.LogOptions], AsyncIterator[LogRecord]]
) -> pb.LogOptions:
    """Options that make the engine, whose `tail` counts parts of lines, send enough whole lines."""
    if options.tail <= 0:
        return options
    requested = pb.LogOptions()
    requested.CopyFrom(options)
    requested.follow = False
    # One more, as the first may have lost its beginning.
    requested.tail = options.tail + 1
    while True:
        last: collections.deque[int] = collections.deque(maxlen=options.tail)
        lines = parts = 0
        async for record in read(requested):
            last.append(_part_count(record))
            lines += 1
            parts += last[-1]
        if lines > options.tail or parts < requested.tail:
            break
        requested.tail *= 4
    requested.follow = options.follow
    requested.tail = max(options.tail, sum(last))
    return requested


def _part_count(record: LogRecord) -> int:
    """The number of parts in which the engine sent the record."""
    return 1 + len(record.data) // PART_BYTES
