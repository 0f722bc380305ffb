"""A fake raw ICMP socket with scripted replies."""

import socket
from collections import deque

ECHO, ECHO_REPLY, UNREACHABLE, TIMESTAMP, TIMESTAMP_REPLY = 8, 0, 3, 13, 14
ANSWERS = {ECHO: ECHO_REPLY, TIMESTAMP: TIMESTAMP_REPLY}
_IP_HEADER = b"\x45" + bytes(19)


class IcmpSocket:
    def __init__(self, peers):
        """`peers` maps an address to {request type: reply type}, or to the error that sending raises."""
        self.peers = peers
        self.asked = []
        self.bound = None
        self._received = deque()
        self._readable, self._signal = socket.socketpair()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def __del__(self):
        self.close()

    def close(self):
        self._readable.close()
        self._signal.close()

    def fileno(self):
        return self._readable.fileno()

    def bind(self, address):
        self.bound = address[0]

    def sendto(self, packet, address):
        assert int.from_bytes(packet, "big") % 0xFFFF == 0, "wrong checksum"
        self.asked.append(address[0])
        answers = self.peers.get(address[0], {})
        if isinstance(answers, OSError):
            raise answers
        if packet[0] in answers:
            self._received.append((_IP_HEADER + bytes([answers[packet[0]]]) + packet[1:], address))
            self._signal.send(b"!")

    def recvfrom(self, _size):
        self._readable.recv(1, socket.MSG_DONTWAIT)
        return self._received.popleft()
