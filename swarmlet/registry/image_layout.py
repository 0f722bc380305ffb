"""The parts of an image's archive that all engines load: an OCI layout with Docker's `manifest.json`."""

import hashlib
import json
import tarfile
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

_OCI: Final = "application/vnd.oci.image"


class LayerFile(NamedTuple):
    """A layer that is not compressed."""

    diff_id: str
    size_bytes: int
    path: str


def archive_end(name: str, config: bytes, layers: Sequence[LayerFile]) -> bytes:
    """Returns the tar entries that follow the layers and make them an image: config, manifests, index."""
    described = [
        {"mediaType": f"{_OCI}.layer.v1.tar", "digest": layer.diff_id, "size": layer.size_bytes}
        for layer in layers
    ]
    config_entry = _descriptor("config", config)
    manifest = _json(
        {
            "schemaVersion": 2,
            "mediaType": f"{_OCI}.manifest.v1+json",
            "config": config_entry,
            "layers": described,
        }
    )
    entry = {**_descriptor("manifest", manifest), "annotations": {"io.containerd.image.name": name}}
    config_path = path_of(config_entry["digest"])
    classic = {"Config": config_path, "RepoTags": [name], "Layers": [layer.path for layer in layers]}
    files = {
        config_path: config,
        path_of(entry["digest"]): manifest,
        "oci-layout": _json({"imageLayoutVersion": "1.0.0"}),
        "index.json": _json({"schemaVersion": 2, "manifests": [entry]}),
        "manifest.json": _json([classic]),
    }
    entries = b"".join(header(path, len(data)) + data + padding(len(data)) for path, data in files.items())
    return entries + bytes(2 * tarfile.BLOCKSIZE)


def digest_of(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def path_of(digest: str) -> str:
    """Returns a blob's path in the OCI layout."""
    return f"blobs/{digest.replace(':', '/')}"


def header(path: str, size_bytes: int) -> bytes:
    """Returns the tar header of a file."""
    entry = tarfile.TarInfo(path)
    entry.size = size_bytes
    return entry.tobuf()


def padding(size_bytes: int) -> bytes:
    """Returns the zeros that fill a file of this size up to a whole tar block."""
    return bytes(-size_bytes % tarfile.BLOCKSIZE)


def _descriptor(kind: str, data: bytes) -> Mapping[str, Any]:
    return {"mediaType": f"{_OCI}.{kind}.v1+json", "digest": digest_of(data), "size": len(data)}


def _json(value: object) -> bytes:
    return json.dumps(value).encode()
