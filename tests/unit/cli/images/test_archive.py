"""What `docker save` writes becomes one form of archive, without the layers that a node has."""

import gzip
import hashlib
import io
import json
import tarfile
import tempfile
from compression import zstd
from functools import partial
from pathlib import Path

import pytest

from swarmlet.cli.images.archive import SavedImage, write_archive
from swarmlet.cli.images.push import spec_of, usable_variants
from swarmlet.client.errors import CliError
from tests.unit.cli.images.archives import APPLICATION, BASE, classic, config_of, digest_of, tar_of


def path_of(data):
    return f"blobs/sha256/{hashlib.sha256(data).hexdigest()}"


def containerd(*layers, platforms=("linux/amd64",), compress=lambda data: gzip.compress(data, mtime=0)):
    """With a nested index, which also lists a platform that was never pulled."""
    blobs, manifests = [compress(layer) for layer in layers], [{"digest": digest_of(b"absent")}]
    described = [{"digest": digest_of(blob)} for blob in blobs]
    for platform in platforms:
        config = config_of(layers, platform)
        manifest = json.dumps({"config": {"digest": digest_of(config)}, "layers": described}).encode()
        blobs += [config, manifest]
        manifests.append({"digest": digest_of(manifest)})
    blobs.append(json.dumps({"manifests": manifests}).encode())
    index = json.dumps({"manifests": [{"digest": digest_of(blobs[-1])}]}).encode()
    return {path_of(blob): blob for blob in blobs} | {"index.json": index}


def variant_of(files):
    return SavedImage("shop", tar_of(files)).variant("linux/amd64")


def written(files, layers_present):
    parts = write_archive("shop:1", variant_of(files), layers_present)
    with tarfile.open(fileobj=io.BytesIO(b"".join(data for data, _ in parts))) as tar:
        return {entry.name: tar.extractfile(entry).read() for entry in tar}


@pytest.mark.parametrize("layers_present", [0, 1, 2])
def test_both_image_stores_give_the_same_archive(layers_present):
    files = written(classic(BASE, APPLICATION), layers_present)

    assert written(containerd(BASE, APPLICATION), layers_present) == files
    assert [data for data in files.values() if data in (BASE, APPLICATION)] == [BASE, APPLICATION][
        layers_present:
    ]
    assert json.loads(files["manifest.json"])[0]["Layers"] == [path_of(BASE), path_of(APPLICATION)]


def test_a_layer_that_the_node_has_is_sent_if_it_repeats_higher_in_the_image():
    assert path_of(BASE) in written(classic(BASE, APPLICATION, BASE), 2)


def test_the_image_name_depends_on_content_and_not_on_the_registry_or_image_store():
    name = spec_of("registry.example:5000/team/shop:1", [variant_of(classic(BASE))]).name

    assert name.startswith("swarmlet.invalid/team/shop:")
    assert spec_of("team/shop", [variant_of(containerd(BASE))]).name == name
    assert spec_of("team/shop", [variant_of(classic(APPLICATION))]).name != name


def test_only_platform_variants_that_the_nodes_need_are_used(capsys):
    files = containerd(BASE, platforms=("linux/amd64", "linux/arm64", "unknown/unknown"))
    saved = SavedImage("shop", tar_of(files))

    (variant,) = usable_variants("shop", saved, ["linux/arm64", "linux/riscv64"])

    assert variant.platform == "linux/arm64"
    assert "is not for linux/riscv64" in capsys.readouterr().err
    with pytest.raises(CliError, match="is for linux/amd64, linux/arm64, but the nodes are linux/s390x"):
        usable_variants("shop", saved, ["linux/s390x"])


def test_an_archive_that_lacks_a_layer_is_refused():
    files = containerd(BASE, APPLICATION)
    del files[next(iter(files))]

    with pytest.raises(CliError, match=f"left layer {digest_of(BASE)[:19]} out of image shop"):
        variant_of(files)


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        ({"manifest.json": b"[{"}, "damaged archive"),
        (containerd(BASE, compress=lambda data: gzip.compress(data)[:-12]), "damaged archive"),
        (containerd(BASE, compress=lambda data: b"\x28\xb5\x2f\xfd" + data), "damaged archive"),
        (containerd(BASE, compress=lambda data: zstd.compress(data)[:-4]), "damaged archive"),
    ],
)
def test_an_archive_that_cannot_be_read_is_refused(files, reason):
    with pytest.raises(CliError, match=reason):
        variant_of(files)


def test_zstd_layers_are_sent_like_other_layers():
    files = containerd(BASE, APPLICATION, compress=zstd.compress)

    assert written(files, 0) == written(classic(BASE, APPLICATION), 0)


def test_a_zstd_layer_without_room_to_unpack_it_names_the_temporary_directory(monkeypatch):
    monkeypatch.setattr(tempfile, "TemporaryFile", partial(Path("/dev/full").open, "w+b", buffering=0))

    with pytest.raises(CliError, match="No space left on device; set TMPDIR"):
        variant_of(containerd(BASE, compress=zstd.compress))
