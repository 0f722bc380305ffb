"""Only nodes of the swarm can send notices of crashed tasks."""

import asyncio
import socket
import ssl
from contextlib import suppress

import pytest

from swarmlet.node.host import notice_channel
from swarmlet.node.host.notice_channel import IngressChannel
from swarmlet.transport.connection import Connection
from swarmlet.util.task_set import cancel
from tests.unit.ca.builders import WORKER, Cluster

pytestmark = pytest.mark.integration
LOOPBACK = "127.0.0.1"


async def test_a_member_is_accepted_by_its_id_and_all_others_are_refused(monkeypatch):
    listening = socket.socket()
    with socket.create_server((LOOPBACK, 0)) as trial:
        port = trial.getsockname()[1]
    monkeypatch.setattr(notice_channel, "NOTICE_PORT", port)
    cluster, callers, is_accepted = Cluster(), [], asyncio.Event()

    def channel(identity, sock):
        async def ingress_socket(_node_id):
            sock.setblocking(False)
            return sock, LOOPBACK

        return IngressChannel(lambda: identity, ingress_socket)

    def accept(node_id):
        callers.append(node_id)
        is_accepted.set()
        return Connection()

    async def send_anonymously():
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        reader, writer = await asyncio.open_connection(LOOPBACK, port, ssl=context)
        try:
            await reader.read()
        finally:
            writer.close()

    server = asyncio.create_task(channel(cluster.worker("w1"), listening).listen(accept))
    await asyncio.sleep(0)
    transports = []
    try:
        with suppress(OSError):
            await send_anonymously()
        for stranger in (Cluster().worker("w3"), cluster.identity("w4", WORKER, cluster_id="another")):
            with suppress(OSError):
                transports.append(await channel(stranger, socket.socket()).dial("w1", Connection))
        transports.append(await channel(cluster.worker("w2"), socket.socket()).dial("w1", Connection))
        await is_accepted.wait()
    finally:
        for transport in transports:
            transport.abort()
        await cancel(server)

    assert callers == ["w2"]
