"""Encodes and decodes the frames of ttRPC, without sockets, and without gRPC: commands start faster."""

import struct
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.api import pb
from swarmlet.api.wire import MESSAGE_BYTES_MAX
from swarmlet.transport.framing import Frames

REQUEST: Final = 1
RESPONSE: Final = 2
DATA: Final = 3

REMOTE_CLOSED: Final = 0x1
"""The sender will send nothing more on this stream."""
REMOTE_OPEN: Final = 0x2
NO_DATA: Final = 0x4
"""The frame has no content, not even an empty message."""

FRAME_BYTES_MAX = MESSAGE_BYTES_MAX + 64 * 1024
"""The limit for one frame's content; ttRPC's own 4 MiB would not hold a list of 10,000 tasks."""

_HEADER = struct.Struct(">IIBB")
DEADLINE = "Deadline Exceeded"

type Metadata = Sequence[tuple[str, str]]


class Frame(NamedTuple):
    stream_id: int
    kind: int
    flags: int
    content: bytes


def encode(stream_id: int, kind: int, content: bytes = b"", flags: int = 0) -> bytes:
    return _HEADER.pack(len(content), stream_id, kind, flags) + content


class Splitter:
    """Restores the frames of one connection from the pieces in which its bytes arrive."""

    def __init__(self) -> None:
        self._frames = Frames(_HEADER, bytes_max=FRAME_BYTES_MAX)

    def feed(self, data: bytes) -> Iterator[Frame]:
        """The frames that `data` completes. Raises BrokenFrame."""
        for (_, stream_id, kind, flags), content in self._frames.with_headers(data):
            yield Frame(stream_id, kind, flags, content)


def request_frame(
    stream_id: int,
    path: str,
    payload: bytes,
    *,
    timeout: float | None,
    metadata: Metadata,
    is_streaming: bool = False,
) -> bytes:
    """Encodes a request frame. `path` is a gRPC path, "/package.Service/Method"; `timeout` is in seconds."""
    _, service, method = path.split("/")
    request = pb.CallRequest(service=service, method=method, payload=payload)
    if timeout is not None:
        request.timeout_nano = max(1, int(timeout * 1e9))
    for key, value in metadata:
        request.metadata.add(key=key, value=value)
    flags = REMOTE_OPEN if is_streaming else REMOTE_CLOSED
    return encode(stream_id, REQUEST, request.SerializeToString(), flags)
