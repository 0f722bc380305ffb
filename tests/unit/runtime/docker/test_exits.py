"""The cause that a task's error gives when its container was killed."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.runtime import procfs
from swarmlet.runtime.base import TaskFailed
from swarmlet.runtime.docker import oom_watch
from swarmlet.runtime.docker.containers import Container
from swarmlet.runtime.docker.exits import raise_for_end
from swarmlet.runtime.kernel_memory import GroupMemory, nested_ooms

LIMIT = 16 << 20
OWN, NODE = ": killed because it ran out of memory", ": killed because its node ran out of memory"


@pytest.fixture(autouse=True)
def host(monkeypatch):
    host = SimpleNamespace(kills=0, seconds=0)
    monkeypatch.setattr(procfs, "out_of_memory_kills", lambda: host.kills)
    monkeypatch.setattr(oom_watch, "time", SimpleNamespace(monotonic=lambda: host.seconds))
    return host


async def cause_of(container, state):
    async def inspect(_):
        return {"State": state} if state else None

    with pytest.raises(TaskFailed) as failed:
        await raise_for_end(SimpleNamespace(inspect=inspect), container)
    return str(failed.value).removeprefix(f"task: non-zero exit ({container.exit_code})")


@pytest.mark.parametrize(
    ("state", "memory", "signals", "host_kills", "cause"),
    [
        ({"ExitCode": 137, "OOMKilled": True}, LIMIT, set(), 0, OWN),
        ({"ExitCode": 137, "OOMKilled": True}, 0, set(), 0, NODE),
        ({"ExitCode": 137}, LIMIT, set(), 1, OWN.replace("killed", "killed, probably")),
        ({"ExitCode": 137}, 0, set(), 1, NODE.replace("killed", "killed, probably")),
        ({"ExitCode": 137}, LIMIT, set(), 0, ""),
        ({"ExitCode": 137, "OOMKilled": True}, LIMIT, {9}, 1, ""),
        ({}, LIMIT, set(), 1, ""),
    ],
    ids=["known", "known, no limit", "missed", "missed, no limit", "kill -9", "docker kill", "docker rm -f"],
)
async def test_the_exit_cause_names_memory_if_an_oom_kill_is_known_or_likely(
    state, memory, signals, host_kills, cause, host
):
    inspected = {"HostConfig": {"Memory": memory}}
    container = Container("id", inspected, signals=signals, is_watched=True, exit_code=137)
    host.kills = host_kills

    assert await cause_of(container, state) == cause


@pytest.mark.parametrize(("code", "seconds", "cause"), [(1, 1, NODE), (3, 20, ""), (137, 20, "")])
async def test_an_exit_is_attributed_to_a_childs_oom_kill_only_right_after_it(code, seconds, cause, host):
    container = Container("id", is_watched=True, exit_code=code)
    container.oom.note_event()
    host.kills, host.seconds = 1, seconds
    for _ in range(seconds // 5):
        container.oom.note_sample(GroupMemory(0, 1, Path()), host.kills, None)

    assert await cause_of(container, {"ExitCode": code, "OOMKilled": True}) == cause


def test_a_restarted_daemon_does_not_report_old_oom_kills_as_new():
    watch, reported = oom_watch.OomWatch(), pb.OomKills(count=2, last_at={"seconds": 5})

    watch.note_sample(GroupMemory(0, 2, Path()), 2, None)

    assert watch.kills(reported) == reported


def sampled(*sizes, limit=LIMIT, parent=Path("/nonexistent")):
    container = Container("id", {"HostConfig": {"Memory": limit}}, is_watched=True, exit_code=137)
    for size in sizes:
        container.oom.note_sample(GroupMemory(size, 0, parent), 0, nested_ooms(parent))
    return container


@pytest.mark.parametrize(
    ("events", "own_events", "cause"),
    [
        ("oom 0\noom_kill 1", "oom 0\noom_kill 0", NODE),
        ("oom 1\noom_kill 1", "oom 1\noom_kill 0", NODE),
        ("oom 1\noom_kill 1", "oom 0\noom_kill 0", OWN),
        ("oom 0\noom_kill 0", "oom 0\noom_kill 0", OWN),
    ],
    ids=["host", "slice", "own limit", "mounted with memory_localevents"],
)
async def test_an_oom_kill_is_attributed_to_the_tasks_limit_unless_no_limit_was_reached(
    kernel, events, own_events, cause
):
    kernel.write(dict.fromkeys(("slice/memory.events", "slice/memory.events.local"), "oom 0\noom_kill 0"))
    container = sampled(1000, parent=kernel.root / "slice")
    kernel.write({"slice/memory.events": events, "slice/memory.events.local": own_events})

    assert [await cause_of(container, {"ExitCode": 137, "OOMKilled": True}) for _ in range(2)] == [cause] * 2


@pytest.mark.parametrize(
    ("sizes", "used", "cause"), [((900, 10), 900, NODE), ((900,), 0, OWN), ((900, LIMIT), LIMIT, OWN)]
)
async def test_an_oom_kill_without_an_event_is_inferred_from_the_tasks_memory_usage(host, sizes, used, cause):
    container = sampled(*sizes)
    host.kills = 1

    assert await cause_of(container, {"ExitCode": 137}) == cause.replace("killed", "killed, probably")
    assert container.oom.kills(pb.OomKills()).used_bytes == used
