"""Layers whose download a test controls, for the fake engine and for a real engine's registry."""

import asyncio
import hashlib
import io
import tarfile
import uuid


class Layer:
    """A unique layer, which its registry holds back until the test sends it. It can be downloaded once."""

    def __init__(self):
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            tar.addfile(tarfile.TarInfo(uuid.uuid4().hex))
        self.content = archive.getvalue()
        self.id = hashlib.sha256(self.content).hexdigest()[:12]
        """Its name in progress messages."""
        self.requested = asyncio.Event()
        self._unsent = io.BytesIO(self.content)
        self._chunks = asyncio.Queue()

    def send_chunk(self):
        """Sends a twentieth of the layer, which is enough for a progress message."""
        self._chunks.put_nowait(self._unsent.read(len(self.content) // 20))

    def release(self):
        """Sends the rest."""
        self._chunks.put_nowait(self._unsent.read())
        self._chunks.put_nowait(b"")

    async def download(self):
        self.requested.set()
        while chunk := await self._chunks.get():
            yield chunk
