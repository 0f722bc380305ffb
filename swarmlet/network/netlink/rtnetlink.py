"""Netlink through pyroute2: changes as values, many of them in one datagram, and reads of whole tables.

A network's devices and addresses are made by calls of `IPRoute`. Such a call takes 1 to 3 ms, also with
`IPBatch`, which is too slow for what every container needs. Those changes are encoded by pyroute2's message
classes, and sent in batches.
"""

import errno
import os
import socket
import struct
import sys
from collections import ChainMap
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import count, groupby
from typing import Any, NamedTuple

from pyroute2 import IPRoute, IPRSocket
from pyroute2.netlink import (
    NLM_F_DUMP,
    NLM_F_DUMP_INTR,
    NLM_F_REQUEST,
    NLMSG_DONE,
    NLMSG_ERROR,
    nlmsg,
    nlmsg_base,
    nlmsgerr,
)
from pyroute2.netlink.exceptions import NetlinkError
from pyroute2.netlink.marshal import Marshal
from pyroute2.requests.main import RequestProcessor

type Message = Any
"""A message or nested attribute of pyroute2, which has no type annotations."""

# The kernel replies to each refused change; the replies to one batch must fit in the socket's buffer.
_BATCH_MAX = 64
_DATAGRAM_BYTES_MAX = 1 << 16
_HEADER_BYTES = 16
_SO_SNDBUFFORCE = 32
_MISSING = (errno.ENODEV, errno.ENOENT)
_DUMPS_MAX = 5
_ATTRIBUTE = struct.Struct("HH")

# Every message, attribute and request of pyroute2 refers to itself, and an address to its message. The daemon
# rarely looks for cycles among objects that have survived a collection (`node.process.eventloop`), so they
# would pile up. With these, all are freed as soon as they are no longer used.
nlmsg_base.chain = property(lambda self: [self], lambda *_: None)
RequestProcessor.combined = property(lambda self: ChainMap(self, self.context), lambda *_: None)
nlmsg.target.own_parent = False


class NetlinkRequest(NamedTuple):
    """One message for the kernel."""

    kind: int
    """The message type: RTM_..., or another protocol's."""
    flags: int
    payload: bytes
    """From `encode`."""
    what: str
    """For errors: what is done and to what, such as "adding the FDB entry ..."."""
    tolerated: int = 0
    """The error number that means that there was nothing to do."""

    def __repr__(self) -> str:
        # The payload may contain a key.
        return f"NetlinkRequest({self.what!r})"


class Call(NamedTuple):
    """A kernel change that is made by calling a method of `IPRoute`, not by a raw message."""

    method: Callable[[IPRoute], object]
    what: str
    tolerated: int = 0


class Refusal(NamedTuple):
    change: NetlinkRequest | Call
    number: int
    """As errno."""
    text: str

    def __str__(self) -> str:
        return f"{self.change.what}: {self.text}"


class RouteSocket:
    """A netlink socket in the namespace of the thread that creates it. Any thread may use it, one at a time.

    Every method raises OSError when the kernel does not reply. None waits for it: the kernel handles a
    request before `send` returns.
    """

    def __init__(self, protocol: int = socket.NETLINK_ROUTE) -> None:
        self._netlink = _socket_factory(protocol)()
        self._netlink.setblocking(False)
        self._marshal = _Undecoded()
        self._sequence = count(1)

    def __enter__(self) -> RouteSocket:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._netlink.close()

    def apply(self, changes: Iterable[NetlinkRequest | Call]) -> list[Refusal]:
        """Makes all changes in this order, also those after a refused one. Returns the refusals."""
        refusals: list[Refusal] = []
        for kind, group in groupby(changes, key=type):
            run: list[Any] = list(group)
            if kind is Call:
                refusals += self._call(run)
            else:
                for start in range(0, len(run), _BATCH_MAX):
                    refusals += self._batch(run[start : start + _BATCH_MAX])
        return refusals

    def apply_together(self, changes: Sequence[NetlinkRequest]) -> list[Refusal]:
        """Applies the changes like `apply`, but in one datagram, as an nftables transaction requires."""
        size = sum(_HEADER_BYTES + len(change.payload) for change in changes)
        self._netlink.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, size + _DATAGRAM_BYTES_MAX)
        return self._batch(changes)

    def dump(self, kind: int, payload: bytes) -> list[bytes]:
        """The payloads of all objects that a request selects, for `decode`."""
        payloads: list[bytes] = []
        for _ in range(_DUMPS_MAX):
            payloads, whole = self._dump(kind, payload)
            if whole:
                break
        return payloads

    def sample(self, kind: int, payload: bytes, limit: int) -> list[bytes]:
        """Like `dump`, but stops after `limit` objects. Close the socket afterwards."""
        return self._dump(kind, payload, limit)[0]

    def get(self, kind: int, payload: bytes, missing: Container[int] = _MISSING) -> bytes | None:
        """The payload of the one object that a request selects; None if the error is one of `missing`."""
        sent = self._send([NetlinkRequest(kind, 0, payload, "")])
        header, data = next(self._replies(sent))
        if header["type"] != NLMSG_ERROR:
            return data
        number, text = _error(data)
        if number in missing:
            return None
        raise OSError(number, text)

    def _call(self, calls: Sequence[Call]) -> list[Refusal]:
        """Runs the IPRoute calls on this socket, and returns the refusals."""
        refusals: list[Refusal] = []
        with IPRoute(fileno=os.dup(self._netlink.fileno())) as iproute:
            for call in calls:
                try:
                    call.method(iproute)
                except NetlinkError as error:
                    refusals += _refusal(call, error.code, _reason(error.code, error.args[1]))
        return refusals

    def _batch(self, changes: Sequence[NetlinkRequest]) -> list[Refusal]:
        """Sends the changes in one datagram, and returns the refusals."""
        sent = self._send(changes)
        refusals: list[Refusal] = []
        with suppress(BlockingIOError):
            for header, data in self._replies(sent):
                if header["type"] == NLMSG_ERROR:
                    refusals += _refusal(sent[header["sequence_number"]], *_error(data))
        return refusals

    def _dump(self, kind: int, payload: bytes, limit: int | None = None) -> tuple[list[bytes], bool]:
        """Returns the payloads of one dump, and whether nothing changed meanwhile."""
        payloads: list[bytes] = []
        whole = True
        for header, data in self._replies(self._send([NetlinkRequest(kind, NLM_F_DUMP, payload, "")])):
            if header["flags"] & NLM_F_DUMP_INTR:
                whole = False
            if header["type"] in (NLMSG_DONE, NLMSG_ERROR):
                number, text = _error(data)
                if number:
                    raise OSError(number, text)
                break
            payloads.append(data)
            if len(payloads) == limit:
                break
        return payloads, whole

    def _send(self, changes: Sequence[NetlinkRequest]) -> dict[int, NetlinkRequest]:
        """Sends the changes, and returns them by sequence number."""
        sent = {next(self._sequence) & 0xFFFFFFFF: change for change in changes}
        self._netlink.send(b"".join(_request(change, sequence) for sequence, change in sent.items()))
        return sent

    def _replies(self, sent: Mapping[int, NetlinkRequest]) -> Iterator[tuple[Mapping[str, int], bytes]]:
        """Yields the header and payload of each reply to `sent`. Raises BlockingIOError after the last."""
        while True:
            for reply in self._marshal.parse(self._netlink.recv(_DATAGRAM_BYTES_MAX)):
                if reply["header"]["sequence_number"] in sent:
                    yield reply["header"], reply["payload"]


def encode(message_class: type, attrs: Mapping[str, object] | None = None, /, **fields: object) -> bytes:
    """The payload of a message, by pyroute2's names of its attributes and fields."""
    message = message_class()
    message.header = None
    message.update(fields, **nested(attrs or {}))
    message.encode()
    return bytes(message.data)


def encode_attribute(number: int, value: bytes) -> bytes:
    """Encodes a single attribute, for messages of which the rest is cached."""
    attribute = nlmsg.binary().setvalue(value)
    attribute["header"]["type"] = number
    attribute.encode()
    return bytes(attribute.data)


def nested(attrs: Mapping[str, object]) -> dict[str, object]:
    """Builds a nested netlink attribute."""
    return {"attrs": list(attrs.items())}


def decode(message_class: type, payload: bytes, /, **fields: object) -> Message:
    """Decodes a payload. `fields`: what the class needs to know that is not in the payload."""
    message = message_class(payload, length=len(payload))
    message.header = None
    message.update(fields)
    message.decode()
    return message


def attributes(data: bytes, start: int = 0) -> dict[int, bytes]:
    """Returns attribute values by number, after a fixed header of `start` bytes.

    For readers that `decode` is too slow for.
    """
    values_by_number: dict[int, bytes] = {}
    end = len(data)
    unpack = _ATTRIBUTE.unpack_from
    while start + 4 <= end:
        length, number = unpack(data, start)
        if length < 4:
            break
        values_by_number[number & 0x3FFF] = data[start + 4 : start + length]
        start += (length + 3) & ~3
    return values_by_number


def number_of(value: bytes | None) -> int:
    """Decodes a netlink attribute's value as an unsigned integer; 0 if it is missing."""
    return int.from_bytes(value or b"", sys.byteorder)


@cache
def _socket_factory(protocol: int) -> Callable[[], socket.socket]:
    """Returns pyroute2's function that opens a socket. Building its configuration costs 30 times as much."""
    netlink = IPRSocket(ext_ack=True)
    netlink.spec["family"] = protocol
    return partial(netlink.asyncore.setup_socket)


class _Request(nlmsg):  # type: ignore[misc]
    fields = (("payload", "s"),)


class _Undecoded(Marshal):  # type: ignore[misc]
    """Splits a datagram into messages. Most are only compared with earlier ones, or skipped."""

    def get_parser(self, key: int, flags: int, sequence_number: int) -> Callable[..., Message]:
        """Returns a parser that only separates a message's header from its raw payload."""
        return partial(self._split, {"type": key, "flags": flags, "sequence_number": sequence_number})

    @staticmethod
    def _split(header: Mapping[str, int], data: bytes, offset: int, length: int) -> Message:
        return {"header": header, "payload": data[offset + _HEADER_BYTES : offset + length]}


def _request(change: NetlinkRequest, sequence: int) -> bytearray:
    """Encodes a request with its netlink header."""
    message = _Request()
    message["header"].update(type=change.kind, flags=NLM_F_REQUEST | change.flags, sequence_number=sequence)
    message["payload"] = change.payload
    message.encode()
    encoded: bytearray = message.data
    return encoded


def _error(payload: bytes) -> tuple[int, str]:
    """The errno in an NLMSG_ERROR or NLMSG_DONE, 0 for success, and its text."""
    reply = decode(nlmsgerr, payload)
    number = -reply["error"]
    return number, _reason(number, reply.get_attr("NLMSGERR_ATTR_MSG"))


def _reason(number: int, explanation: str | None) -> str:
    """Returns the errno's text, with the kernel's own explanation if it gave one."""
    text = os.strerror(number)
    return f"{text} ({explanation})" if explanation and explanation != text else text


def _refusal(change: NetlinkRequest | Call, number: int, text: str) -> list[Refusal]:
    """Returns a list with the change's refusal; empty on success or a tolerated error."""
    return [] if number in (0, change.tolerated) else [Refusal(change, number, text)]
