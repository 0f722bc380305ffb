"""A manager's port for session streams and relays, and real agents that connect to it."""

import asyncio
import random
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio

from swarmlet.agent.agent import Agent
from swarmlet.agent.manager_client import ManagerClient
from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.dispatcher.transports.relay import Relay
from swarmlet.manager.dispatcher.transports.relay_server import RelayedSessions
from swarmlet.manager.dispatcher.transports.stream import AgentStreams
from swarmlet.transport.addresses import PORT_OFFSET
from swarmlet.transport.bootstrap import AGENT_PROTOCOL, PEER_PROTOCOL, RELAY_PROTOCOL, BootstrapServer
from swarmlet.transport.dialer import Dialer, admit, admit_agent
from tests.builders import a_node
from tests.simulated import SimulatedRuntime
from tests.unit.agent import fakes as agents
from tests.unit.ca.bootstrapped import CLUSTER, SERVER, Issuer
from tests.unit.ca.builders import CLUSTER_ID
from tests.unit.manager.dispatcher.fakes import TIMEOUT_SECONDS

LEADER_ADDRESS = "127.0.0.1:9"
"""Where agents are sent. Nothing listens there."""
NODE = a_node("worker", state=pb.NODE_STATE_UNKNOWN, id="w1")


@asynccontextmanager
async def serving(
    dispatcher: Dispatcher | None,
    leader_address: str = "",
    admitted: list[str] | None = None,
    relay: Relay | None = None,
) -> AsyncIterator[str]:
    """Serves a manager's bootstrap port, and yields the manager's address.

    Without a dispatcher it accepts no sessions, like the first release. The node id of each accepted agent
    connection is appended to `admitted`.
    """
    streams = relayed = None
    if dispatcher is not None:
        if relay is None:
            none: Any = None
            relay = Relay(dispatcher, none, dial=none, address="", nodes_min=sys.maxsize)
        streams = AgentStreams(relay, leader_address=lambda: leader_address)
        relayed = RelayedSessions(dispatcher, address=LEADER_ADDRESS)

    def admit_node(transport: asyncio.BaseTransport) -> asyncio.Protocol:
        assert streams is not None
        caller, host = admit_agent(transport, cluster_id=CLUSTER_ID)
        if admitted is not None:
            admitted.append(caller.node_id)
        return streams.accept(caller, host)

    def admit_manager(transport: asyncio.BaseTransport) -> asyncio.Protocol:
        assert relayed is not None
        return relayed.accept(admit(transport, cluster_id=CLUSTER_ID, is_removed=lambda _: False))

    protocols = {AGENT_PROTOCOL: admit_node, RELAY_PROTOCOL: admit_manager}
    if dispatcher is None:
        protocols = {PEER_PROTOCOL: admit_node}
    server = BootstrapServer(lambda: SERVER, Issuer(), admit=protocols)
    bound = await server.start("127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{bound - PORT_OFFSET}"
    finally:
        await server.stop()
        if streams is not None and relayed is not None:
            relayed.close()
            await streams.close()


def a_link(
    *addresses: str, channel: Callable[[str], Any] | None = None, node_id: str = NODE.id
) -> ManagerClient:
    """Builds an agent's client for these managers, which prefers the stream to gRPC."""

    def no_channel(address: str) -> grpc.aio.Channel:
        # An agent tries gRPC at a manager that has gone, and passes over it only after this kind of error.
        raise Unavailable(f"nothing answers gRPC at {address}")

    dial = Dialer(lambda: CLUSTER.worker(node_id), AGENT_PROTOCOL)
    return ManagerClient(
        addresses, channel=channel or no_channel, rng=random.Random(3), dial=dial, prefers_stream=True
    )


def an_agent(link: ManagerClient, state_dir: Path) -> AbstractAsyncContextManager[Agent]:
    return agents.an_agent(link, SimulatedRuntime("worker"), state_dir, node_id=NODE.id)


async def response_to(link: ManagerClient, first: pb.AgentMessage) -> pb.ManagerMessage:
    """Opens a session, sends `first`, and returns the message after the heartbeat acknowledgement."""
    async with asyncio.timeout(TIMEOUT_SECONDS), link.session() as session:
        await session.send(first)
        messages = aiter(session)
        assert (await anext(messages)).HasField("heartbeat_ack")
        return await anext(messages)
