"""How a manager interprets the responses to its request to join the Raft group."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock

import grpc
import pytest

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError
from swarmlet.api.v1 import raft_pb2_grpc
from swarmlet.node.manager import membership
from swarmlet.node.manager.membership import (
    MembershipServicer,
    RefusedByLeader,
    join_group,
)
from swarmlet.raft.node import RaftNode
from swarmlet.transport.authorization import Peer

MEMBER = pb.RaftMember(node_id="m2", address="here:2377")


class NobodyLeads:
    is_leader = False
    core = SimpleNamespace(members={})

    async def barrier(self) -> None:
        raise NotLeader

    async def add_member(self, _: pb.RaftMember) -> None:
        raise NotLeader


class Leads:
    is_leader = True
    core = SimpleNamespace(members={})

    async def barrier(self) -> None:
        return


@asynccontextmanager
async def a_manager(raft: object, *, is_demoted: bool) -> AsyncIterator[str]:
    server = grpc.aio.server()
    servicer = MembershipServicer(
        cast(RaftNode, raft),
        is_demoted=lambda _: is_demoted,
        check_host=lambda *_: None,
        answers_at=AsyncMock(),
    )
    raft_pb2_grpc.add_RaftMembershipServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


@pytest.fixture(autouse=True)
def _caller_is_the_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "peer_of", lambda _: Peer("m2", pb.NODE_ROLE_MANAGER, "c1"))


@pytest.mark.parametrize("is_demoted", [False, True])
async def test_a_join_without_a_leader_fails_but_is_not_a_final_refusal(*, is_demoted: bool) -> None:
    async with a_manager(NobodyLeads(), is_demoted=is_demoted) as address:
        with pytest.raises(SwarmletError) as error:
            await join_group([address], MEMBER, grpc.aio.insecure_channel)

    assert not isinstance(error.value, RefusedByLeader)


async def test_the_leader_refuses_the_join_of_a_demoted_manager() -> None:
    async with a_manager(Leads(), is_demoted=True) as address:
        with pytest.raises(RefusedByLeader, match="is not a swarm manager any more"):
            await join_group([address, "127.0.0.1:1"], MEMBER, grpc.aio.insecure_channel)
