"""A registry on loopback that holds back each layer until the test sends it."""

import hashlib
import json
from contextlib import asynccontextmanager

from aiohttp import web
from aiohttp.test_utils import RawTestServer

_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"


@asynccontextmanager
async def held_registry(layers_by_tag):
    """Serves images of `tests.fake_engine.layers`, and yields the name of their repository."""
    documents, layers_by_digest = {}, {}
    for tag, layers in layers_by_tag.items():
        digests = [_digest(layer.content) for layer in layers]
        rootfs = {"type": "layers", "diff_ids": digests}
        config = json.dumps({"architecture": "amd64", "os": "linux", "rootfs": rootfs}).encode()
        descriptors = {
            "config": _descriptor(config, "container.image.v1+json"),
            "layers": [_descriptor(layer.content, "image.rootfs.diff.tar.gzip") for layer in layers],
        }
        manifest = json.dumps({"schemaVersion": 2, "mediaType": _MANIFEST} | descriptors).encode()
        documents |= {tag: manifest, _digest(manifest): manifest, _digest(config): config}
        layers_by_digest.update(zip(digests, layers, strict=True))

    async def serve(request):
        name = request.path.rpartition("/")[2]
        if name not in layers_by_digest:
            body = documents.get(name, b"")
            headers = {"Content-Type": _MANIFEST, "Docker-Content-Digest": _digest(body)}
            return web.Response(body=body, headers=headers)
        layer = layers_by_digest[name]
        response = web.StreamResponse(headers={"Content-Length": str(len(layer.content))})
        await response.prepare(request)
        async for chunk in layer.download():
            await response.write(chunk)
        return response

    async with RawTestServer(serve, host="127.0.0.1") as server:
        try:
            yield f"127.0.0.1:{server.port}/app"
        finally:
            # The server closes only after its responses have ended.
            for layer in layers_by_digest.values():
                layer.release()


def _digest(content):
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def _descriptor(content, kind):
    return {"mediaType": f"application/vnd.docker.{kind}", "size": len(content), "digest": _digest(content)}
