"""An engine downloads three layers at a time, and the others wait in silence."""

import asyncio
import hashlib
import io
import json
import random
import tarfile
import threading
import time
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import docker
import pytest

from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.images import pulls
from tests.engine.engine import make_image

pytestmark = pytest.mark.engine

DOWNLOADS_MAX = 3
STALL_SECONDS = 2.0
CHUNK_BYTES = 600_000
"""The engine reports progress after every 512 KiB."""
CHUNKS = 20
MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"


class SlowRegistry(ThreadingHTTPServer):
    """Sends each large layer in twice the time after which a pull counts as stalled."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.files = {}
        self.slow_downloads = threading.Semaphore(0)

    def add_image(self, name, layer_sizes):
        """Returns the image's reference."""
        layers = [self._add_blob(a_layer(size), "image.rootfs.diff.tar.gzip") for size in layer_sizes]
        rootfs = {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]}
        settings = {"architecture": "amd64", "os": "linux", "rootfs": rootfs}
        config = self._add_blob(json.dumps(settings).encode(), "container.image.v1+json")
        manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers}
        self.files[name] = self.files[digest_of(json.dumps(manifest).encode())] = json.dumps(
            manifest
        ).encode()
        return f"127.0.0.1:{self.server_port}/app:{name}"

    def _add_blob(self, content, kind):
        self.files[digest_of(content)] = content
        media_type = f"application/vnd.docker.{kind}"
        return {"mediaType": media_type, "size": len(content), "digest": digest_of(content)}


class Handler(BaseHTTPRequestHandler):
    default_request_version = "HTTP/1.0"
    """An engine tries TLS first, and goes on only if the error has a status line."""

    def do_HEAD(self):
        content = self.server.files.get(self.path.rpartition("/")[2], b"")
        self.send_response(200)
        self.send_header("Content-Type", MANIFEST)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Docker-Content-Digest", digest_of(content))
        self.end_headers()
        return content

    def do_GET(self):
        content = self.do_HEAD()
        if len(content) > CHUNK_BYTES:
            self.server.slow_downloads.release()
        for start in range(0, len(content), CHUNK_BYTES):
            time.sleep(2 * STALL_SECONDS / CHUNKS if start else 0)
            self.wfile.write(content[start : start + CHUNK_BYTES])

    def log_message(self, *_):
        pass


def digest_of(content):
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def a_layer(size):
    archive, entry = io.BytesIO(), tarfile.TarInfo("data")
    entry.size = size
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(entry, io.BytesIO(random.randbytes(size)))
    return archive.getvalue()


@contextmanager
def slow_registry():
    with SlowRegistry() as registry:
        threading.Thread(target=registry.serve_forever).start()
        try:
            yield registry
        finally:
            registry.shutdown()


async def test_a_pull_that_waits_for_other_downloads_is_not_abandoned(engine_url, monkeypatch):
    monkeypatch.setattr(pulls, "RESPONSE_TIMEOUT_SECONDS", STALL_SECONDS)
    monkeypatch.setattr(pulls, "STALL_TIMEOUT_SECONDS", STALL_SECONDS)
    engine = Engine(engine_url, labels={})
    with slow_registry() as registry, closing(docker.APIClient(engine_url, version="auto")) as client:
        large = registry.add_image("large", [CHUNKS * CHUNK_BYTES] * DOWNLOADS_MAX)
        small = make_image(engine_url, registry.add_image("small", [10]))
        old_build, images = await engine.image_id(small), pulls.Images(engine)
        downloading = asyncio.create_task(images.provide(large, b"", print))
        try:
            for _ in range(DOWNLOADS_MAX):
                assert await asyncio.to_thread(registry.slow_downloads.acquire, timeout=30)

            await images.provide(small, b"", print)

            assert await engine.image_id(small) != old_build
        finally:
            await downloading
            await engine.close()
            for image in (large, small, old_build):
                with suppress(docker.errors.NotFound):
                    client.remove_image(image, force=True)
