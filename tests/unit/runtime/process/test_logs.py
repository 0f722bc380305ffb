import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.runtime.base import LogRecord
from swarmlet.runtime.process.logs import LINE_BYTES_MAX, LogClock, LogFile, read_logs
from tests.unit.runtime.builders import eventually, make_task
from tests.unit.runtime.processes import output_of, started

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


async def read(
    directory: Path, *, clock: LogClock | None = None, ended: asyncio.Event | None = None, **options: object
) -> list[LogRecord]:
    with ThreadPoolExecutor(1) as executor:
        records = read_logs(
            directory,
            pb.LogOptions(**{"tail": -1, **options}),  # type: ignore[arg-type]
            clock=clock or LogClock(directory),
            has_ended=ended or asyncio.Event(),
            executor=executor,
        )
        return [record async for record in records]


def write(path: Path, text: str, when: datetime = NOON) -> None:
    with path.open("a") as file:
        file.write(text)
    os.utime(path, (when.timestamp(), when.timestamp()))


async def test_streams_are_merged_by_time(tmp_path: Path) -> None:
    clock = LogClock(tmp_path)
    for second, (name, text) in enumerate([("stdout", "a\n"), ("stderr", "b\n"), ("stdout", "c\n")]):
        write(tmp_path / f"{name}.log", text, NOON + timedelta(seconds=second))
        clock.note()

    records = await read(tmp_path, clock=clock)

    assert [(r.data, r.stream) for r in records] == [
        (b"a", pb.LOG_STREAM_STDOUT),
        (b"b", pb.LOG_STREAM_STDERR),
        (b"c", pb.LOG_STREAM_STDOUT),
    ]


async def test_lines_keep_their_timestamps_if_two_readers_race(tmp_path: Path) -> None:
    log, clock, lock = tmp_path / "stdout.log", LogClock(tmp_path), threading.Lock()
    write(log, "old\n")
    clock.note()
    write(log, "new\n", NOON + timedelta(hours=1))

    class Overtaken:
        def __enter__(self) -> None:
            clock._lock = lock
            write(log, "newer\n", NOON + timedelta(hours=2))
            clock.note()

        def __exit__(self, *_: object) -> None:
            pass

    clock._lock = Overtaken()  # type: ignore[assignment]
    records = await read(tmp_path, clock=clock)

    assert records[0].timestamp == NOON


async def test_only_the_requested_stream_is_returned(tmp_path: Path) -> None:
    write(tmp_path / "stdout.log", "out\n")
    write(tmp_path / "stderr.log", "err\n")

    assert [r.data for r in await read(tmp_path, stderr=True)] == [b"err"]


async def test_tail_gives_the_last_lines_and_none_for_zero(tmp_path: Path) -> None:
    write(tmp_path / "stdout.log", "".join(f"{n}\n" for n in range(5000)))

    assert [r.data for r in await read(tmp_path, tail=2)] == [b"4998", b"4999"]
    assert await read(tmp_path, tail=0) == []
    assert len(await read(tmp_path)) == 5000


async def test_since_omits_older_lines(tmp_path: Path) -> None:
    clock = LogClock(tmp_path)
    write(tmp_path / "stdout.log", "old\n", NOON - timedelta(hours=1))
    clock.note()
    write(tmp_path / "stdout.log", "new\n")
    clock.note()
    since = pb.LogOptions().since
    since.FromDatetime(NOON - timedelta(minutes=1))

    records = await read(tmp_path, clock=clock, since=since)

    assert [(r.data, r.timestamp) for r in records] == [(b"new", NOON)]


async def test_a_line_has_the_same_timestamp_when_followed_and_when_read_later(tmp_path: Path) -> None:
    clock = LogClock(tmp_path)
    log = tmp_path / "stdout.log"
    write(log, "first\n")
    file = LogFile(log, pb.LOG_STREAM_STDOUT, clock)
    followed = list(file.lines())
    write(log, "second\n", NOON + timedelta(seconds=1))
    followed += file.lines()
    write(log, "third\n", NOON + timedelta(seconds=2))
    clock.note()

    assert (await read(tmp_path, clock=clock))[:2] == followed
    assert (await read(tmp_path, clock=LogClock(tmp_path)))[:2] == followed


async def test_last_line_needs_no_newline(tmp_path: Path) -> None:
    write(tmp_path / "stdout.log", "a\n\nlast")

    assert [r.data for r in await read(tmp_path)] == [b"a", b"", b"last"]


async def test_follow_gives_new_lines_until_the_task_has_ended(tmp_path: Path) -> None:
    ended = asyncio.Event()
    log = tmp_path / "stdout.log"
    write(log, "before\n")
    seen: list[bytes] = []

    async def follow() -> None:
        with ThreadPoolExecutor(1) as executor:
            async for record in read_logs(
                tmp_path,
                pb.LogOptions(follow=True, tail=-1),
                clock=LogClock(tmp_path),
                has_ended=ended,
                executor=executor,
            ):
                seen.append(record.data)

    async def has_seen(count: int) -> bool:
        return len(seen) == count

    following = asyncio.create_task(follow())
    await eventually(lambda: has_seen(1))
    write(log, "during\nha")
    await eventually(lambda: has_seen(2))
    write(log, "lf\nlast")
    ended.set()
    await following

    assert seen == [b"before", b"during", b"half", b"last"]


@pytest.mark.integration
async def test_file_that_grew_too_large_loses_its_older_half(tmp_path: Path) -> None:
    clock = LogClock(tmp_path)
    log = tmp_path / "stdout.log"
    write(log, "".join(f"{n:09}\n" for n in range(100_000)))

    clock.note(bytes_max=400_000)
    write(log, "after\n")

    lines = [r.data for r in await read(tmp_path, clock=clock)]
    assert log.stat().st_blocks * 512 <= 400_000
    assert 15_000 < len(lines) <= 25_000
    assert lines[-2:] == [b"000099999", b"after"]
    assert all(len(line) == 9 for line in lines[:-1])


async def test_logs_are_limited_and_can_be_read_also_on_a_full_disk(tmp_path: Path) -> None:
    clock = LogClock(tmp_path)
    write(tmp_path / "stdout.log", "first\n")
    clock.note()
    (tmp_path / "log-times").unlink()
    (tmp_path / "log-times").symlink_to("/dev/full")

    write(tmp_path / "stdout.log", "x" * 999_999 + "\nlast\n")
    clock.note(bytes_max=400_000)

    assert (tmp_path / "stdout.log").stat().st_blocks * 512 <= 400_000
    write(tmp_path / "stdout.log", "more\n")
    assert [r.data for r in await read(tmp_path, clock=clock)][-2:] == [b"last", b"more"]


def test_overlong_lines_are_truncated(tmp_path: Path) -> None:
    (tmp_path / "stdout.log").write_bytes(b"x" * (2 * LINE_BYTES_MAX + 5) + b"\ny\n")

    file = LogFile(tmp_path / "stdout.log", pb.LOG_STREAM_STDOUT, LogClock(tmp_path))
    records = list(file.lines())

    assert max(len(r.data) for r in records) == LINE_BYTES_MAX
    assert b"".join(r.data for r in records) == b"x" * (2 * LINE_BYTES_MAX + 5) + b"y"


@pytest.mark.integration
@given(st.lists(st.lists(st.binary(max_size=8).map(lambda b: b.replace(b"\n", b"")), max_size=4), max_size=6))
def test_lines_are_returned_as_written_regardless_of_read_sizes(bursts: list[list[bytes]]) -> None:
    import tempfile

    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "stdout.log"
        path.touch()
        file = LogFile(path, pb.LOG_STREAM_STDOUT, LogClock(path.parent))
        seen: list[bytes] = []
        for burst in bursts:
            with path.open("ab") as stream:
                for line in burst:
                    stream.write(line + b"\n")
            seen.extend(record.data for record in file.lines())

    assert seen == [line for burst in bursts for line in burst]


@pytest.mark.root
@pytest.mark.integration
@pytest.mark.skipif(os.geteuid() != 0, reason="another user needs root")
@pytest.mark.parametrize(
    "script", ["echo y >>/dev/stdout", "(while :; do echo y; done) 2>/dev/null | head -n 1"]
)
async def test_a_program_of_another_user_can_open_its_log_and_its_pipelines_terminate(daemon, script):
    controller = await started(daemon(), make_task("t1", "sh", "-c", script, user="nobody"))

    await controller.wait()

    assert await output_of(controller) == "y"
