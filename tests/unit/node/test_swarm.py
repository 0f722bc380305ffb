"""A node that becomes a manager."""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, Unavailable
from swarmlet.node import swarm
from swarmlet.node.manager.manager import Manager
from swarmlet.node.role import RoleFollower
from swarmlet.node.state.directory import StateDir
from swarmlet.node.state.keystore import KeyStore
from swarmlet.node.swarm import SwarmNode
from tests.unit.node.statedirs import a_state_directory


async def test_a_raft_join_is_retried_even_if_the_managers_own_log_lists_it_as_a_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(swarm, "RETRY_SECONDS", 0)
    responses = [Unavailable("it could not be brought up to date"), None]
    manager = cast(Manager, SimpleNamespace(is_member=False))

    async def try_join(_: Manager) -> None:
        manager.is_member = True  # type: ignore[misc]
        if (response := responses.pop(0)) is not None:
            raise response

    node = cast(SwarmNode, SimpleNamespace(manager=manager, _try_join=try_join))
    await SwarmNode._join_group(node, manager)

    assert responses == []


async def test_a_manager_whose_ports_are_taken_leaves_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    done: list[str] = []

    class TakenPorts:
        sign_own_certificate = None

        def __init__(self, **_: object) -> None:
            done.append("made")

        async def start(self) -> None:
            raise FailedPrecondition("cannot listen on 10.0.0.1:2377")

        async def stop(self) -> None:
            done.append("stopped")

    monkeypatch.setattr("swarmlet.node.manager.manager.Manager", TakenPorts)
    parts = ("_config", "_state", "keystore", "identity", "_now", "_rng")
    node = SimpleNamespace(
        manager=None,
        membership=SimpleNamespace(advertise_addr=""),
        _renewer=AsyncMock(),
        **dict.fromkeys(parts),
    )

    with pytest.raises(FailedPrecondition):
        await SwarmNode._start_manager(cast(SwarmNode, node))

    assert done == ["made", "stopped"]
    assert node.manager is None


async def test_a_manager_that_leaves_does_not_join_again_while_its_tasks_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begun: list[str] = []

    async def done(*_: object) -> None:
        return

    async def begin() -> None:
        begun.append("manager")

    monkeypatch.setattr("swarmlet.node.manager.membership.leave_group", done)
    role = RoleFollower(
        certified=lambda: pb.NODE_ROLE_MANAGER,
        has_manager=lambda: node.manager is not None,
        renew=done,
        begin_manager=begin,
    )
    raft = SimpleNamespace(members=["a", "b", "c"], core=SimpleNamespace(was_superseded=False))
    manager = SimpleNamespace(address="a", raft=raft, run=done, stop=done)
    node = SimpleNamespace(
        manager=manager,
        membership=SimpleNamespace(managers=()),
        keystore=SimpleNamespace(end_manager=lambda *, keep_aside: None),
        _renewer=SimpleNamespace(any_manager=None),
        _role=role,
        _tasks={asyncio.create_task(role.run(), name="role")},
    )

    await SwarmNode.leave_group(cast(SwarmNode, node))
    await SwarmNode._run_manager(cast(SwarmNode, node), cast(Manager, manager))
    for _ in range(20):
        await asyncio.sleep(0)

    assert begun == []


async def test_stopping_a_node_waits_for_a_manager_that_is_already_stopping() -> None:
    ports = {2377, 2378}

    async def done(*_: object) -> None:
        return

    async def stop() -> None:
        while ports:
            await asyncio.sleep(0)
            ports.pop()

    manager = cast(Manager, SimpleNamespace(run=done, stop=stop))
    part = SimpleNamespace(stop=done, close=done)
    node = SimpleNamespace(
        manager=manager,
        network=part,
        agent=part,
        _link=part,
        _role=SimpleNamespace(changing=asyncio.Lock()),
        _runtime=part,
    )
    node._tasks = {asyncio.create_task(SwarmNode._run_manager(cast(SwarmNode, node), manager))}
    while node.manager is not None:  # noqa: ASYNC110
        await asyncio.sleep(0)

    await SwarmNode.stop(cast(SwarmNode, node))

    assert not ports


@pytest.mark.parametrize("full_at", range(1, 4))
async def test_moving_a_superseded_raft_log_aside_is_retried_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, full_at: int
) -> None:
    monkeypatch.setattr(swarm, "RETRY_SECONDS", 0)
    a_state_directory(tmp_path)
    state = StateDir(tmp_path)
    keystore, _ = KeyStore.open(state, "one")
    log = (state.raft / "journal").read_bytes()
    sync, calls = os.fsync, itertools.count(1)

    def sync_unless_full(descriptor: int) -> None:
        if next(calls) == full_at:
            raise OSError(errno.ENOSPC, "No space left on device")
        sync(descriptor)

    async def done() -> None:
        return

    raft = SimpleNamespace(core=SimpleNamespace(was_superseded=True))
    manager = cast(Manager, SimpleNamespace(run=done, stop=done, raft=raft))
    reported: list[str] = []
    role = SimpleNamespace(changing=asyncio.Lock(), manager_ended=lambda: reported.append("ended"))
    monkeypatch.setattr(os, "fsync", sync_unless_full)

    await SwarmNode._run_manager(cast(SwarmNode, SimpleNamespace(keystore=keystore, _role=role)), manager)

    assert reported == ["ended"]
    assert not state.raft.exists()
    assert (tmp_path / "raft.before" / "journal").read_bytes() == log
    assert (tmp_path / "raft.before" / "keys").exists()
    assert next(calls) > full_at
    state.close()
