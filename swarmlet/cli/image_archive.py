"""Reads the archive that `docker save` writes, and writes one that lacks the layers a node has.

Engines save in three layouts, and containerd's store keeps layers compressed. What is written here has one
form, which all engines load: an OCI layout with Docker's `manifest.json`, and no layer compressed. So a
layer has the same digest on every node, whichever engine built or copied it.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import posixpath
import tarfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import IO, Any, Final

from swarmlet.api import pb
from swarmlet.api.wire import TRANSFER_CHUNK_BYTES
from swarmlet.cli.errors import CliError

_OCI: Final = "application/vnd.oci.image"
_GZIP_MAGIC: Final = b"\x1f\x8b"
_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"
_DAMAGED: Final = (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError, ValueError, KeyError, TypeError)


@dataclass(frozen=True)
class Layer:
    diff_id: str
    size_bytes: int
    """Not compressed."""
    is_gzip: bool
    open: Callable[[], IO[bytes]]
    """Returns the layer as the engine saved it."""


@dataclass(frozen=True)
class Variant:
    """An image for one platform."""

    platform: str
    config: bytes
    layers: list[Layer]

    def to_message(self) -> pb.ImageVariant:
        size_bytes = sum(layer.size_bytes for layer in self.layers)
        return pb.ImageVariant(platform=self.platform, digest=_digest(self.config), size_bytes=size_bytes)


class SavedImage:
    """One image in a file that stays open. Methods raise CliError."""

    def __init__(self, name: str, file: IO[bytes]) -> None:
        self._name = name
        self._found: dict[str, tuple[bytes, list[str]]] = {}
        """By platform: the configuration, and the paths of the layers."""
        try:
            self._tar = tarfile.open(fileobj=file, mode="r:")  # noqa: SIM115 - the caller closes the file
            self._paths = set(self._tar.getnames())
            for config_path, layer_paths in self._manifests():
                config = self._open(config_path).read()
                described = json.loads(config)
                platform = f"{described['os']}/{described['architecture']}"
                self._found.setdefault(platform, (config, layer_paths))
        except _DAMAGED as error:
            raise self._damaged(error) from None
        # Attestations are stored as images of this platform.
        self._found.pop("unknown/unknown", None)

    @property
    def platforms(self) -> list[str]:
        return sorted(self._found)

    def variant(self, platform: str) -> Variant:
        config, paths = self._found[platform]
        try:
            diff_ids = json.loads(config)["rootfs"].get("diff_ids") or []
            return Variant(
                platform, config, [self._layer(*each) for each in zip(diff_ids, paths, strict=True)]
            )
        except _DAMAGED as error:
            raise self._damaged(error) from None

    def _manifests(self) -> Iterator[tuple[str, list[str]]]:
        """Yields the paths of each variant's configuration and layers. Only the index has all platforms."""
        if "manifest.json" in self._paths:
            for entry in json.load(self._open("manifest.json")) or ():
                yield entry["Config"], entry["Layers"] or []
        documents = ["index.json"]
        while documents:
            if (path := documents.pop(0)) not in self._paths:
                continue
            document = json.load(self._open(path))
            documents += [_path_of(each["digest"]) for each in document.get("manifests") or ()]
            if "config" in document and (config := _path_of(document["config"]["digest"])) in self._paths:
                yield config, [_path_of(each["digest"]) for each in document["layers"] or ()]

    def _layer(self, diff_id: str, path: str) -> Layer:
        if posixpath.normpath(path) not in self._paths:
            raise CliError(
                f'"docker save" left layer {diff_id[:19]} out of image {self._name}: '
                "pull its base image again, and build it with --no-cache"
            )
        saved = self._open(path)
        magic = saved.read(len(_ZSTD_MAGIC))
        if magic == _ZSTD_MAGIC:
            raise CliError(f"image {self._name} has a layer in zstd, which cannot be pushed: use a registry")
        is_gzip = magic.startswith(_GZIP_MAGIC)
        saved.seek(0)
        content = gzip.GzipFile(fileobj=saved) if is_gzip else saved
        return Layer(diff_id, content.seek(0, 2), is_gzip, partial(self._open, path))

    def _open(self, path: str) -> IO[bytes]:
        if (file := self._tar.extractfile(posixpath.normpath(path))) is None:
            raise ValueError(f"{path} is not a file")
        return file

    def _damaged(self, error: Exception) -> CliError:
        return CliError(f'"docker save" wrote a damaged archive of image {self._name}: {error}')


def layers_to_send(variant: Variant, layers_present: int) -> list[Layer]:
    return list({layer.diff_id: layer for layer in variant.layers[layers_present:]}.values())


def write_archive(name: str, variant: Variant, layers_present: int) -> Iterator[tuple[bytes, float]]:
    """Yields the parts of the variant's archive, each with how many bytes of layers it stands for.

    If the engine saved a layer compressed, the archive as a whole is gzip, which may have many members. That
    layer is then one of them, as it is.
    """
    layers = layers_to_send(variant, layers_present)
    encode: Callable[[bytes], bytes] = bytes
    if any(layer.is_gzip for layer in layers):
        encode = partial(gzip.compress, compresslevel=1)
    for layer in layers:
        yield encode(_header(_path_of(layer.diff_id), layer.size_bytes)), 0
        saved = layer.open()
        ratio = layer.size_bytes / max(1, saved.seek(0, 2))
        saved.seek(0)
        while chunk := saved.read(TRANSFER_CHUNK_BYTES):
            yield (chunk if layer.is_gzip else encode(chunk)), len(chunk) * ratio
        yield encode(_padding(layer.size_bytes)), 0
    # Last, so that no engine takes an archive that was cut off for an image.
    files = _metadata(name, variant).items()
    entries = b"".join(_header(path, len(data)) + data + _padding(len(data)) for path, data in files)
    yield encode(entries + bytes(2 * tarfile.BLOCKSIZE)), 0


def _metadata(name: str, variant: Variant) -> dict[str, bytes]:
    layers = [
        {"mediaType": f"{_OCI}.layer.v1.tar", "digest": layer.diff_id, "size": layer.size_bytes}
        for layer in variant.layers
    ]
    config = _descriptor("config", variant.config)
    manifest = _json(
        {"schemaVersion": 2, "mediaType": f"{_OCI}.manifest.v1+json", "config": config, "layers": layers}
    )
    entry = {**_descriptor("manifest", manifest), "annotations": {"io.containerd.image.name": name}}
    classic = {
        "Config": _path_of(config["digest"]),
        "RepoTags": [name],
        "Layers": [_path_of(layer.diff_id) for layer in variant.layers],
    }
    return {
        _path_of(config["digest"]): variant.config,
        _path_of(entry["digest"]): manifest,
        "oci-layout": _json({"imageLayoutVersion": "1.0.0"}),
        "index.json": _json({"schemaVersion": 2, "manifests": [entry]}),
        "manifest.json": _json([classic]),
    }


def _descriptor(kind: str, data: bytes) -> Mapping[str, Any]:
    return {"mediaType": f"{_OCI}.{kind}.v1+json", "digest": _digest(data), "size": len(data)}


def _json(value: object) -> bytes:
    return json.dumps(value).encode()


def _digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def _path_of(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"


def _header(path: str, size_bytes: int) -> bytes:
    entry = tarfile.TarInfo(path)
    entry.size = size_bytes
    return entry.tobuf()


def _padding(size_bytes: int) -> bytes:
    return bytes(-size_bytes % tarfile.BLOCKSIZE)
