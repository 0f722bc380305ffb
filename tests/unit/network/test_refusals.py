"""Refused connections are seen, with real sockets."""

import select
import socket
import struct
from contextlib import closing

import pytest

from swarmlet.network.refusals import Refusals

pytestmark = pytest.mark.root

HOST = "127.83.0.1"


def test_refused_connections_are_detected_but_accepted_and_later_reset_ones_are_not():
    with (
        closing(Refusals()) as refusals,
        socket.create_server((HOST, 0)) as server,
        socket.socket() as unused,
    ):
        unused.bind((HOST, 0))
        with socket.create_connection(server.getsockname()) as client, server.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            accepted.close()
            assert select.select([client], [], [], 10)[0]

        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(unused.getsockname())

        assert {address for address in refusals.read() if address[0] == HOST} == {unused.getsockname()}
