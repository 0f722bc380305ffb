"""Checks another node's archive of a pushed image on its way to the engine.

Of the sender's files only the contents count: their names, links, manifests and tags are dropped. The
manager's digest identifies the configuration, and that the layers. The engine gets a manifest only at the
end, written here, and only if all of them have come.
"""

import hashlib
import json
import re
import tarfile
import uuid
from collections.abc import AsyncIterator

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.wire import TRANSFER_CHUNK_BYTES
from swarmlet.registry.image_layout import LayerFile, archive_end, header, padding

FILES_MAX = 10_000
METADATA_BYTES_MAX = 8 << 20
"""The size limit of an image configuration, and of anything else that is not a layer."""


class ImageMismatch(FailedPrecondition):
    """The archive is not the image that was pushed."""


async def checked_archive(
    name: str, expected: pb.ImageVariant, chunks: AsyncIterator[bytes]
) -> AsyncIterator[bytes]:
    """Yields the archive, rebuilt for the engine, while verifying its digests against `expected`.

    Raises ImageMismatch, or EOFError if `chunks` end early.
    """
    reader = _Reader(chunks, bytes_max=expected.size_bytes + 4 * METADATA_BYTES_MAX)
    files: dict[str, LayerFile] = {}
    config = b""
    for _ in range(FILES_MAX):
        if (size_bytes := await _next_size(reader)) is None:
            break
        # Unique: containerd continues an earlier upload of the same name.
        path, digest, content = f"blobs/{uuid.uuid4().hex}", hashlib.sha256(), bytearray()
        yield header(path, size_bytes)
        for start in range(0, size_bytes, TRANSFER_CHUNK_BYTES):
            chunk = await reader.read(min(TRANSFER_CHUNK_BYTES, size_bytes - start))
            digest.update(chunk)
            content += chunk if size_bytes <= METADATA_BYTES_MAX else b""
            yield chunk
        await reader.read(len(padding(size_bytes)))
        yield padding(size_bytes)
        actual_digest = f"sha256:{digest.hexdigest()}"
        files[actual_digest] = LayerFile(actual_digest, size_bytes, path)
        config = bytes(content) if actual_digest == expected.digest else config
    if not config:
        raise ImageMismatch("its configuration is not the one that was pushed")
    diff_ids = json.loads(config)["rootfs"].get("diff_ids") or []
    if missing := [diff_id for diff_id in diff_ids if diff_id not in files]:
        raise ImageMismatch(f"its layer {missing[0][:19]} is changed or missing")
    yield archive_end(name, config, [files[diff_id] for diff_id in diff_ids])


async def _next_size(reader: _Reader) -> int | None:
    """Reads up to the content of the next entry, and returns its size; None at the archive's end."""
    size_bytes = None
    while any(block := await reader.read(tarfile.BLOCKSIZE)):
        try:
            entry = tarfile.TarInfo.frombuf(block, "utf-8", "replace")
        except tarfile.HeaderError as error:
            raise ImageMismatch(f"its archive is damaged: {error}") from None
        if entry.size < 0:
            raise ImageMismatch("its archive is damaged: a file has a negative size")
        if entry.type != tarfile.XHDTYPE or entry.size > tarfile.BLOCKSIZE:
            return size_bytes or entry.size
        # From 8 GiB on, the size is in such an extended header.
        match = re.search(rb" size=(\d+)\n", await reader.read(entry.size + len(padding(entry.size))))
        size_bytes = int(match[1]) if match else None
    return None


class _Reader:
    def __init__(self, chunks: AsyncIterator[bytes], *, bytes_max: int) -> None:
        self._chunks = chunks
        self._left_bytes = bytes_max
        self._buffer = bytearray()

    async def read(self, size_bytes: int) -> bytes:
        """Reads exactly `size_bytes`. Raises EOFError, and ImageMismatch beyond the archive's size limit."""
        self._left_bytes -= size_bytes
        if self._left_bytes < 0:
            raise ImageMismatch("it is larger than the image that was pushed")
        while len(self._buffer) < size_bytes:
            if (chunk := await anext(self._chunks, None)) is None:
                raise EOFError
            self._buffer += chunk
        data = bytes(self._buffer[:size_bytes])
        del self._buffer[:size_bytes]
        return data
