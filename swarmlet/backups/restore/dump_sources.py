"""Where a dump that is loaded comes from: the repository, or a client's file."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Protocol

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.backups.databases.dump_formats import HEAD_BYTES
from swarmlet.backups.repository import Restic
from swarmlet.backups.restic.layout import dump_path, format_time


class DumpSource(Protocol):
    correction: str
    """How the user gets a corrected file, as a part of a sentence."""
    replacement: str
    """What the user can do if a part of it is missing, as a sentence."""

    async def head(self) -> bytes:
        """Returns at least the first HEAD_BYTES, or all. `chunks` yields them again."""

    def chunks(self) -> AsyncGenerator[bytes]:
        """Yields the dump's chunks, only once. Raises FailedPrecondition if a part is missing."""


class SavedDump:
    """A dump in a snapshot, which restic reads on the given node."""

    replacement = "Check the service's backup command, and choose an earlier backup with --at"

    def __init__(self, restic: Restic, snapshot: pb.BackupSnapshot, node_id: str = "") -> None:
        self._restic = restic
        self._snapshot = snapshot
        self._node_id = node_id
        export = f"swarmlet backup export --at {format_time(snapshot)} --output FILE {snapshot.service}"
        self.correction = f'get the dump with "{export}", correct it'

    async def head(self) -> bytes:
        async with aclosing(self.chunks()) as chunks:
            return await read_head(chunks)

    def chunks(self) -> AsyncGenerator[bytes]:
        arguments = ["dump", "--no-lock", self._snapshot.id, dump_path(self._snapshot.service)]
        return self._restic.stream(arguments, node_id=self._node_id)


class UploadedDump:
    """A dump that the client streams in the requests after its first."""

    correction = "correct the file"
    replacement = "Make or copy it again, and check that this succeeds"

    def __init__(self, requests: AsyncIterator[pb.LoadVolumeRequest]) -> None:
        self._requests = requests
        self._head = b""
        self._is_complete = False

    async def head(self) -> bytes:
        async with aclosing(self.chunks()) as chunks:
            self._head = await read_head(chunks)
        return self._head

    async def chunks(self) -> AsyncGenerator[bytes]:
        if self._head:
            yield self._head
        while not self._is_complete:
            request = await anext(self._requests, None)
            if request is None:
                raise FailedPrecondition("the dump has not arrived whole")
            self._is_complete = request.is_complete
            if data := request.data:
                yield data


async def read_head(chunks: AsyncIterator[bytes]) -> bytes:
    """Reads and returns at least HEAD_BYTES of the stream, or all of a shorter one."""
    head = bytearray()
    while len(head) < HEAD_BYTES and (chunk := await anext(chunks, None)) is not None:
        head += chunk
    return bytes(head)
