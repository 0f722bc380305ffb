import asyncio
import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.node import role
from swarmlet.node.role import RoleFollower

MANAGER, WORKER = pb.NODE_ROLE_MANAGER, pb.NODE_ROLE_WORKER


class Node:
    """One whose leader certifies it in the role that it wants then."""

    def __init__(self, certified: pb.NodeRole.ValueType) -> None:
        self.certified = self.wanted = certified
        self.has_manager = certified == MANAGER
        self.starts: list[str] = []
        self.renewals = 0
        self.failures: list[Exception] = []
        self.follower = RoleFollower(
            certified=lambda: self.certified,
            has_manager=lambda: self.has_manager,
            renew=self._renew,
            begin_manager=self._begin_manager,
        )

    async def _renew(self) -> None:
        await asyncio.sleep(0)
        self.certified = self.wanted
        self.renewals += 1

    async def _begin_manager(self) -> None:
        assert not self.has_manager
        if self.failures:
            raise self.failures.pop()
        self.has_manager = True
        self.starts.append("manager")

    def tell(self, desired: pb.NodeRole.ValueType) -> None:
        self.wanted = desired
        self.follower.wants(desired)


async def settled() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


@asynccontextmanager
async def following(certified: pb.NodeRole.ValueType) -> AsyncIterator[Node]:
    node = Node(certified)
    running = asyncio.create_task(node.follower.run())
    yield node
    running.cancel()


@pytest.fixture
async def worker() -> AsyncIterator[Node]:
    async with following(WORKER) as node:
        yield node


@pytest.fixture
async def manager() -> AsyncIterator[Node]:
    async with following(MANAGER) as node:
        yield node


async def test_a_promoted_worker_becomes_a_manager_once(worker: Node) -> None:
    worker.tell(MANAGER)
    worker.tell(MANAGER)
    await settled()

    assert (worker.certified, worker.starts) == (MANAGER, ["manager"])


async def test_a_demoted_node_keeps_its_manager_certificate_until_its_manager_has_stopped(
    manager: Node,
) -> None:
    manager.tell(WORKER)
    await settled()
    assert manager.certified == MANAGER

    manager.has_manager = False
    manager.follower.manager_ended()
    await settled()

    assert (manager.certified, manager.starts) == (WORKER, [])


async def test_a_manager_promoted_again_while_it_stops_is_restarted_as_a_manager(manager: Node) -> None:
    manager.tell(WORKER)
    async with manager.follower.changing:
        manager.has_manager = False
        manager.tell(MANAGER)
        await settled()
        assert manager.starts == []
    manager.follower.manager_ended()
    await settled()

    assert (manager.certified, manager.starts) == (MANAGER, ["manager"])


async def test_a_failed_manager_start_is_retried(worker: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(role, "RETRY_SECONDS", 0)
    worker.failures = [
        FailedPrecondition("cannot listen on 10.0.0.1:2377"),
        OSError(errno.ENOSPC, "no space left on device"),
    ]

    worker.tell(MANAGER)
    await settled()

    assert worker.starts == ["manager"]


async def test_a_manager_that_cannot_start_requests_its_certificate_only_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(role, "RETRY_SECONDS", 0)
    async with following(WORKER) as node:
        node.failures = [FailedPrecondition("cannot listen")] * 3

        node.tell(MANAGER)
        await settled()

        assert (node.starts, node.renewals) == (["manager"], 1)
