"""Neither side of a stream can fill the memory of an agent."""

import asyncio
from unittest.mock import Mock

import pytest

from swarmlet.agent.stream_session import MESSAGES_AHEAD_MAX, StreamSession
from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.transport.framing import framed

ACK = framed(pb.ManagerMessage(heartbeat_ack={}).SerializeToString())


def connected():
    session, transport = StreamSession(Mock()), Mock(asyncio.Transport, is_closing=Mock(return_value=False))
    session.connection_made(transport)
    session.begin()
    return session, transport


async def test_reading_pauses_until_the_agent_has_caught_up():
    session, transport = connected()
    messages = aiter(session)

    session.data_received(ACK * MESSAGES_AHEAD_MAX)
    assert not transport.pause_reading.called
    session.data_received(ACK)
    for _ in range(MESSAGES_AHEAD_MAX):
        await anext(messages)
    assert transport.pause_reading.called and not transport.resume_reading.called

    await anext(messages)
    session.data_received(ACK)
    await anext(messages)
    transport.resume_reading.assert_called_once()


async def test_sending_waits_while_the_manager_does_not_read():
    session, transport = connected()
    session.pause_writing()
    sending = asyncio.create_task(session.send(pb.AgentMessage()))
    await asyncio.sleep(0)
    assert not transport.write.called

    session.resume_writing()
    await asyncio.wait_for(sending, 10)

    transport.write.assert_called_once()


async def test_a_malformed_message_from_the_manager_ends_the_session():
    session, transport = connected()

    session.data_received(framed(b"\xff"))

    transport.abort.assert_called_once()
    session.connection_lost(None)
    with pytest.raises(Unavailable, match="does not keep to the protocol"):
        await anext(aiter(session))
