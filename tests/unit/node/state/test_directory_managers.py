"""A node saves its newest list of managers atomically, and survives a failed save."""

import asyncio
import errno
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import cast

import pytest

from swarmlet.node import swarm
from swarmlet.node.state.directory import Membership, StateDir
from swarmlet.node.swarm import SwarmNode


class Node:
    """What of a SwarmNode saves its managers."""

    def __init__(self, state: StateDir) -> None:
        self._state = state
        self._is_unsaved = asyncio.Event()
        self.membership = _with_managers(0)
        StateDir.save_membership(state, self.membership)

    def note(self, membership: Membership) -> None:
        self.membership = membership
        self._is_unsaved.set()


def _with_managers(count: int) -> Membership:
    return Membership("node", "cluster", "10.0.0.1:2377", [f"10.0.0.{n}:2377" for n in range(count)])


@asynccontextmanager
async def running(node: Node) -> AsyncIterator[asyncio.Task[None]]:
    task = asyncio.create_task(SwarmNode._save_managers_loop(cast(SwarmNode, node)))
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _until_saved(state: StateDir, count: int) -> None:
    async with asyncio.timeout(20):
        while True:
            saved = state.membership()
            if saved is not None and len(saved.managers) == count:
                return
            await asyncio.sleep(0.01)


async def test_rapid_membership_changes_are_saved_serially_and_the_newest_wins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = StateDir(tmp_path)
    node = Node(state)
    save = state.save_membership
    under_way: list[Membership] = []

    def slow_save(membership: Membership) -> None:
        assert not under_way
        under_way.append(membership)
        time.sleep(0.02)
        save(membership)
        under_way.clear()

    monkeypatch.setattr(state, "save_membership", slow_save)
    async with running(node) as task:
        for count in (5, 1, 4, 2, 3):
            node.note(_with_managers(count))
            await asyncio.sleep(0.005)
        await _until_saved(state, 3)

        assert not task.done()


async def test_saving_the_membership_is_retried_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(swarm, "SAVE_AGAIN_SECONDS", 0.01)
    state = StateDir(tmp_path)
    node = Node(state)
    save = state.save_membership
    refused: list[Membership] = []

    def refusing_save(membership: Membership) -> None:
        if len(refused) < 2:
            refused.append(membership)
            raise OSError(errno.ENOSPC, "No space left on device")
        save(membership)

    monkeypatch.setattr(state, "save_membership", refusing_save)
    async with running(node) as task:
        node.note(_with_managers(3))
        await _until_saved(state, 3)

        assert not task.done()
    assert len(refused) == 2


@pytest.mark.integration
def test_concurrent_saves_from_several_threads_leave_an_intact_membership_file(tmp_path: Path) -> None:
    state = StateDir(tmp_path)
    memberships = [_with_managers(count) for count in range(8)]

    def save(membership: Membership) -> None:
        for _ in range(25):
            state.save_membership(membership)

    with ThreadPoolExecutor(len(memberships)) as threads:
        for done in [threads.submit(save, membership) for membership in memberships]:
            done.result()

    saved = state.membership()
    assert saved is not None
    assert len(saved.managers) in range(8)


async def test_cancellation_waits_for_a_membership_save_in_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = StateDir(tmp_path)
    node = Node(state)
    save = state.save_membership
    saving, go_on = threading.Event(), threading.Event()

    def slow_save(membership: Membership) -> None:
        saving.set()
        go_on.wait(20)
        save(membership)

    monkeypatch.setattr(state, "save_membership", slow_save)
    async with running(node) as task:
        node.note(_with_managers(3))
        await asyncio.to_thread(saving.wait, 20)
        task.cancel()
        ended, _ = await asyncio.wait({task}, timeout=0.05)
        go_on.set()

    assert not ended
    assert state.membership() is not None


def test_a_node_that_is_still_entering_its_swarm_saves_no_membership(tmp_path: Path) -> None:
    with closing(StateDir(tmp_path)) as state:
        state.update_membership(_with_managers(1))

        assert state.membership() is None
