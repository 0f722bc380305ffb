"""Resuming a log stream without losing or repeating lines."""

from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.api.logposition import LogPosition, options_for
from tests.builders import NOW


def a_line(task_id: str, second: float, text: str, stream: int = pb.LOG_STREAM_STDOUT) -> pb.LogLine:
    line = pb.LogLine(task_id=task_id, data=text.encode(), stream=stream)  # type: ignore[arg-type]
    line.timestamp.FromDatetime(NOW + timedelta(seconds=second))
    return line


@pytest.mark.integration
@given(st.lists(st.tuples(st.sampled_from("ab"), st.integers(0, 2)), max_size=30), st.data())
def test_a_resumed_log_stream_delivers_every_line_exactly_once(
    written: list[tuple[str, int]], data: st.DataObject
) -> None:
    second = 0
    log = []
    for number, (task_id, pause) in enumerate(written):
        second += pause
        log.append(a_line(task_id, second, str(number)))
    position = LogPosition(pb.LogOptions(follow=True, tail=-1), NOW)
    seen: list[pb.LogLine] = []

    seen += position.new_of(log[: data.draw(st.integers(0, len(log)))])
    for _ in range(2):
        requested = position.resumed()
        sent = [
            line
            for line in log
            if line.timestamp.ToNanoseconds() >= options_for(line.task_id, requested).since.ToNanoseconds()
        ]
        seen += position.new_of(sent[: data.draw(st.integers(0, len(sent)))])
    position.resumed()
    seen += position.new_of(log)

    assert sorted(int(line.data) for line in seen) == list(range(len(log)))


def test_resuming_requests_all_new_lines_of_a_task_that_had_logged_nothing() -> None:
    position = LogPosition(pb.LogOptions(follow=True, tail=3), NOW)
    position.new_of([a_line("talker", 60, "hello")])

    requested = position.resumed()

    assert requested.tail == -1
    assert requested.since.ToDatetime() == NOW.replace(tzinfo=None)
    assert options_for("silent", requested) == requested
    assert options_for("talker", requested).since.ToDatetime() == (NOW + timedelta(seconds=58)).replace(
        tzinfo=None
    )


def test_log_positions_are_kept_only_for_the_tasks_that_logged_most_recently(monkeypatch) -> None:
    monkeypatch.setattr("swarmlet.api.logposition.SOURCES_MAX", 3, raising=False)
    position = LogPosition(pb.LogOptions(follow=True, tail=-1), NOW)

    for second in range(10):
        position.new_of([a_line("steady", second, "ok"), a_line(f"crashed{second}", second, "error")])
        position.resumed()

    assert set(position.resumed().since_of_task) == {"steady", "crashed8", "crashed9"}
    assert len(position._repeated) == 3
