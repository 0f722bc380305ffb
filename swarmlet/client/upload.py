"""Sends a file as the later requests of a call, for imports and `volume restore --file`."""

import os
import threading
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any
lazy import gzip
lazy import zlib

from swarmlet.api.wire import TRANSFER_CHUNK_BYTES
from swarmlet.client.errors import CliError
lazy from swarmlet.client.client import Client

_GZIP_MAGIC = b"\x1f\x8b"


class Upload:
    """A file, or standard input for "-", which may be compressed with gzip. Raises CliError."""

    def __init__(self, source: str) -> None:
        self._source = source
        try:
            # Never closed: the thread may still be reading when the node refuses.
            self._file: Any = os.fdopen(os.dup(0), "rb") if source == "-" else Path(source).open("rb")  # noqa: SIM115
        except OSError as error:
            raise CliError(f"cannot read {source}: {error.strerror}") from None
        self.size_bytes = os.fstat(self._file.fileno()).st_size
        """As it is stored; 0 for a pipe."""

    def responses(
        self, client: Client, method: Callable[..., Any], first: Any, last: Any | None = None
    ) -> Generator[Any]:
        """Uploads the file in a streaming call, and yields the responses. See `send_data`."""
        return send_data(client, method, first, self._chunks(), last)

    def _chunks(self) -> Iterator[bytes]:
        """Yields the file's content in chunks, decompressed. Raises CliError."""
        try:
            is_compressed = self._file.peek(2).startswith(_GZIP_MAGIC)
            file = gzip.GzipFile(fileobj=self._file) if is_compressed else self._file
            while chunk := file.read(TRANSFER_CHUNK_BYTES):
                yield chunk
        except (OSError, EOFError, zlib.error) as error:
            raise CliError(f"cannot read {self._source}: {error}") from None


def send_data(
    client: Client, method: Callable[..., Any], first: Any, chunks: Iterator[bytes], last: Any | None = None
) -> Generator[Any]:
    """Uploads `chunks` in a streaming call, and yields the responses.

    Sends `first`; then, after the first response, the data in requests of the same type, and `last`. If
    `chunks` raises CliError, the call is cancelled.
    """
    is_ready = threading.Event()
    errors: list[CliError] = []

    def requests(is_ready: threading.Event) -> Iterator[Any]:
        """Yields the requests, in a thread. Reads no data until the node responds, so a retry is safe."""
        yield first
        is_ready.wait()
        try:
            for chunk in chunks:
                yield type(first)(data=chunk)
        except CliError as error:
            errors.append(error)
            responses.cancel()
            return
        if last is not None:
            yield last

    def attempt() -> Iterator[Any]:
        nonlocal is_ready
        is_ready = threading.Event()
        return requests(is_ready)

    responses = client.stream(method, attempt, may_repeat=lambda: not is_ready.is_set())
    try:
        for response in responses:
            is_ready.set()
            yield response
    finally:
        responses.cancel()
    if errors:
        raise errors[0]
