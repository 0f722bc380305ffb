"""Reads the archive that `docker save` writes, and writes one that lacks the layers a node has.

Engines save in three layouts, and containerd's store keeps layers compressed. What is written here has one
form, which all engines load: an OCI layout with Docker's `manifest.json`, and no layer compressed. So a
layer has the same digest on every node, whichever engine built or copied it.
"""

import gzip
import json
import posixpath
import shutil
import tarfile
import tempfile
import zlib
from collections.abc import Callable, Iterator
from compression import zstd
from dataclasses import dataclass
from functools import partial
from typing import IO, Final

from swarmlet.api import pb
from swarmlet.api.wire import TRANSFER_CHUNK_BYTES
from swarmlet.client.errors import CliError
from swarmlet.registry.image_layout import LayerFile, archive_end, digest_of, header, padding, path_of

_GZIP_MAGIC: Final = b"\x1f\x8b"
_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"
_DAMAGED: Final = (
    tarfile.TarError,
    gzip.BadGzipFile,
    zlib.error,
    zstd.ZstdError,
    EOFError,
    ValueError,
    KeyError,
    TypeError,
)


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
        return pb.ImageVariant(platform=self.platform, digest=digest_of(self.config), size_bytes=size_bytes)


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
            raise self._damage_error(error) from None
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
                platform, config, [self._layer(*pair) for pair in zip(diff_ids, paths, strict=True)]
            )
        except _DAMAGED as error:
            raise self._damage_error(error) from None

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
            documents += [path_of(manifest["digest"]) for manifest in document.get("manifests") or ()]
            if "config" in document and (config := path_of(document["config"]["digest"])) in self._paths:
                yield config, [path_of(layer["digest"]) for layer in document["layers"] or ()]

    def _layer(self, diff_id: str, path: str) -> Layer:
        """Returns the layer at this path of the archive, with its uncompressed size."""
        if posixpath.normpath(path) not in self._paths:
            raise CliError(
                f'"docker save" left layer {diff_id[:19]} out of image {self._name}: '
                "pull its base image again, and build it with --no-cache"
            )
        saved = self._open(path)
        magic = saved.read(len(_ZSTD_MAGIC))
        if magic == _ZSTD_MAGIC:
            plain = self._without_zstd(path)
            return Layer(diff_id, plain.seek(0, 2), False, lambda: plain)
        is_gzip = magic.startswith(_GZIP_MAGIC)
        saved.seek(0)
        content = gzip.GzipFile(fileobj=saved) if is_gzip else saved
        return Layer(diff_id, content.seek(0, 2), is_gzip, partial(self._open, path))

    def _without_zstd(self, path: str) -> IO[bytes]:
        """Decompresses a zstd layer into a temporary file: not all engines read zstd."""
        plain = tempfile.TemporaryFile()  # noqa: SIM115 - it lives as long as its layer
        try:
            with zstd.ZstdFile(self._open(path)) as layer:
                shutil.copyfileobj(layer, plain)
            plain.flush()
        except OSError as error:
            raise CliError(
                f"cannot unpack a layer of image {self._name} in {tempfile.gettempdir()}: {error.strerror}; "
                "set TMPDIR to a directory with more room"
            ) from None
        return plain

    def _open(self, path: str) -> IO[bytes]:
        """Opens a member of the archive. Raises KeyError if it is missing, ValueError if it is no file."""
        if (file := self._tar.extractfile(posixpath.normpath(path))) is None:
            raise ValueError(f"{path} is not a file")
        return file

    def _damage_error(self, error: Exception) -> CliError:
        return CliError(f'"docker save" wrote a damaged archive of image {self._name}: {error}')


def layers_to_send(variant: Variant, layers_present: int) -> list[Layer]:
    """Returns the variant's layers after the first `layers_present`, without duplicates."""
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
        yield encode(header(path_of(layer.diff_id), layer.size_bytes)), 0
        saved = layer.open()
        ratio = layer.size_bytes / max(1, saved.seek(0, 2))
        saved.seek(0)
        while chunk := saved.read(TRANSFER_CHUNK_BYTES):
            yield (chunk if layer.is_gzip else encode(chunk)), len(chunk) * ratio
        yield encode(padding(layer.size_bytes)), 0
    files = [LayerFile(layer.diff_id, layer.size_bytes, path_of(layer.diff_id)) for layer in variant.layers]
    yield encode(archive_end(name, variant.config, files)), 0
