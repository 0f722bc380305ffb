"""A node's calls that a follower passes on, over real gRPC."""

import random
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import grpc.aio
import pytest

from swarmlet.agent.manager_client import ManagerClient
from swarmlet.api import pb
from swarmlet.api.errors import NotFound, Unavailable
from swarmlet.api.v1 import dispatcher_pb2_grpc
from swarmlet.manager import grpc as adapter
from swarmlet.manager.calls import forwarded_calls
from swarmlet.manager.calls.forwarded_calls import CallsToLeader
from swarmlet.transport.authorization import Peer


@asynccontextmanager
async def serving(add, servicer):
    server = grpc.aio.server()
    add(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


def a_service(**options):
    return adapter.DispatcherService(Mock(), AsyncMock(), Mock(), Mock(), lambda: "", AsyncMock(), **options)


@pytest.fixture
def through_a_follower(monkeypatch):
    """Makes the link of worker "w1" to a follower, and the leader's service behind that."""
    monkeypatch.setattr(adapter, "peer_of", lambda _: Peer("w1", pb.NODE_ROLE_WORKER, "cluster"))
    monkeypatch.setattr(forwarded_calls, "peer_of", lambda _: Peer("m2", pb.NODE_ROLE_MANAGER, "cluster"))

    @asynccontextmanager
    async def made(removed=()):
        leader = a_service()
        forwarded = adapter.ForwardedCallsService(leader, AsyncMock(), lambda node: node.node_id in removed)
        async with (
            serving(dispatcher_pb2_grpc.add_ForwardedCallsServicer_to_server, forwarded) as address,
            grpc.aio.insecure_channel(address) as channel,
            serving(
                dispatcher_pb2_grpc.add_DispatcherServicer_to_server,
                a_service(to_leader=lambda node_id: CallsToLeader(channel, node_id)),
            ) as follower,
        ):
            link = ManagerClient([follower], channel=grpc.aio.insecure_channel, rng=random.Random(1))
            async with link.session():
                yield link, leader
            await link.close()

    monkeypatch.setattr(adapter, "hold_session", no_session)
    return made


async def no_session(*_):
    return
    yield


async def test_a_report_and_a_hook_reach_the_leader_in_the_nodes_name(through_a_follower):
    async with through_a_follower() as (link, leader):
        await link.report_networks(pb.NetworkReport(examination_id="e1"))
        await link.call_hook(pb.HookCall(digest=b"digest", is_push=True))

    leader.reports.take.assert_called_once_with("w1", pb.NetworkReport(examination_id="e1"))
    leader.call_hook.assert_awaited_once_with(b"digest", True)


async def test_a_leader_error_ends_a_forwarded_stream_that_the_caller_still_writes_to(through_a_follower):
    async def endless():
        while True:
            yield pb.LogBatch(subscription_id="gone")

    async with through_a_follower() as (link, leader):
        leader.broker.publish.side_effect = NotFound("log subscription has ended")

        with pytest.raises(NotFound, match="log subscription has ended"):
            await link.publish_logs(endless())


async def test_the_leader_refuses_a_removed_node_that_the_follower_still_admits(through_a_follower):
    async with through_a_follower(removed={"w1"}) as (link, leader):
        with pytest.raises(Unavailable, match="node w1 was removed"):
            await link.report_networks(pb.NetworkReport())

    leader.reports.take.assert_not_called()
