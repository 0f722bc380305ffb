"""Builds image archives as `docker save` writes them."""

import hashlib
import io
import json
import tarfile

BASE, APPLICATION = b"base" * 1000, b"application" * 100


def digest_of(data):
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def config_of(layers, platform="linux/amd64"):
    system, architecture = platform.split("/")
    rootfs = {"type": "layers", "diff_ids": [digest_of(layer) for layer in layers]}
    return json.dumps({"os": system, "architecture": architecture, "rootfs": rootfs}).encode()


def tar_of(files):
    """Builds a tar file from contents by path. A `str` value becomes a symbolic link to that target."""
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as tar:
        for path, data in files.items():
            entry = tarfile.TarInfo(path)
            if isinstance(data, str):
                entry.type, entry.linkname, data = tarfile.SYMTYPE, data, b""
            entry.size = len(data)
            tar.addfile(entry, io.BytesIO(data))
    file.seek(0)
    return file


def classic(*layers):
    """Returns the files of an image archive in the format of Engine 20.10."""
    paths = [f"{number}/layer.tar" for number in range(len(layers))]
    files = {"config.json": config_of(layers)}
    for path, layer in zip(paths, layers, strict=True):
        first = paths[layers.index(layer)]
        files[path] = layer if first == path else f"../{first}"
    return files | {"manifest.json": json.dumps([{"Config": "config.json", "Layers": paths}]).encode()}
