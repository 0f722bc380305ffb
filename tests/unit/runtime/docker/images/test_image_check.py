"""Only the image that was pushed gets from another node to the engine."""

import io
import json
import tarfile

import pytest

from swarmlet.api import pb
from swarmlet.runtime.docker.images import image_check
from swarmlet.runtime.docker.images.image_check import ImageMismatch, checked_archive
from tests.unit.cli.images.archives import APPLICATION, BASE, classic, config_of, digest_of, tar_of

LAYERS = (BASE, APPLICATION, BASE)
PUSHED = pb.ImageVariant(digest=digest_of(config_of(LAYERS)), size_bytes=sum(map(len, LAYERS)))


async def check(archive, passed):
    async def chunks():
        for start in range(0, len(archive), 700):
            yield archive[start : start + 700]

    async for chunk in checked_archive("shop:1", PUSHED, chunks()):
        passed += chunk


async def test_the_engine_receives_the_layers_but_none_of_the_senders_image_names():
    files, passed = classic(*LAYERS), bytearray()
    files["manifest.json"] = json.dumps([{"Config": "other.json", "RepoTags": ["traefik:v3"]}]).encode()
    files["../" + "long" * 40] = b"has an extended header"

    await check(tar_of(files).read(), passed)

    with tarfile.open(fileobj=io.BytesIO(passed)) as tar:
        (manifest,) = json.load(tar.extractfile("manifest.json"))
        assert manifest["RepoTags"] == ["shop:1"]
        assert tuple(tar.extractfile(path).read() for path in manifest["Layers"]) == LAYERS
        assert tar.extractfile(manifest["Config"]).read() == config_of(LAYERS)
        assert tar.getnames().count("manifest.json") == 1 and all(entry.isfile() for entry in tar)
        assert not any(".." in name for name in tar.getnames())


@pytest.mark.parametrize(
    ("archive", "error", "reason"),
    [
        (tar_of(classic(*LAYERS) | {"1/layer.tar": b"changed"}).read(), ImageMismatch, "its layer sha256:"),
        (tar_of(classic(BASE, b"changed")).read(), ImageMismatch, "its configuration"),
        (tar_of(classic(*LAYERS) | {"more": bytes(50_000)}).read(), ImageMismatch, "larger"),
        (b"no archive" * 100, ImageMismatch, "damaged"),
        (tar_of(classic(*LAYERS)).read()[:3000], EOFError, None),
    ],
    ids=["layer", "configuration", "size", "garbage", "cut off"],
)
async def test_a_refused_archive_passes_no_manifest_to_the_engine(monkeypatch, archive, error, reason):
    monkeypatch.setattr(image_check, "METADATA_BYTES_MAX", 4000)
    passed = bytearray()

    with pytest.raises(error, match=reason):
        await check(archive, passed)

    assert b"manifest.json" not in passed and b"index.json" not in passed
