"""The cause that a task's error gives when its container was killed."""

from types import SimpleNamespace

import pytest

from swarmlet.runtime import procfs
from swarmlet.runtime.base import TaskFailed
from swarmlet.runtime.docker.containers import Container
from swarmlet.runtime.docker.exits import raise_for_end

LIMIT = 16 << 20


@pytest.mark.parametrize(
    ("state", "memory", "signals", "cause"),
    [
        ({"ExitCode": 137, "OOMKilled": True}, LIMIT, set(), ": killed because it ran out of memory"),
        ({"ExitCode": 137, "OOMKilled": True}, 0, set(), ": killed because its node ran out of memory"),
        ({"ExitCode": 137}, LIMIT, set(), ": killed, probably because it ran out of memory"),
        ({"ExitCode": 137}, 0, set(), ""),
        ({"ExitCode": 137}, LIMIT, {9}, ""),
        ({}, LIMIT, set(), ""),
    ],
    ids=[
        "the engine knows",
        "it knows, no limit",
        "the engine missed it",
        "no limit",
        "docker kill",
        "docker rm -f",
    ],
)
async def test_memory_is_named_as_the_cause_where_it_is_known_or_likely(
    state, memory, signals, cause, monkeypatch
):
    monkeypatch.setattr(procfs, "out_of_memory_kills", lambda: 0)

    async def inspect(_):
        return {"State": state} if state else None

    inspected = {"HostConfig": {"Memory": memory}}
    container = Container("id", inspected, signals=signals, is_watched=True, exit_code=137)

    with pytest.raises(TaskFailed) as failed:
        await raise_for_end(SimpleNamespace(inspect=inspect), container)

    assert str(failed.value) == f"task: non-zero exit (137){cause}"


async def test_the_node_s_memory_is_named_if_the_kernel_has_killed_for_it_meanwhile():
    async def inspect(_):
        return {"State": {"ExitCode": 137}}

    container = Container("id", is_watched=True, exit_code=137)
    container.memory_kills_before -= 1

    with pytest.raises(TaskFailed, match="probably because its node ran out of memory"):
        await raise_for_end(SimpleNamespace(inspect=inspect), container)
