"""An image of Traefik for labs, which have no registry: from this machine's program or engine. Blocking."""

import hashlib
import io
import json
import platform
import shutil
import tarfile
import tempfile
from pathlib import Path

from swarmlet.api.architectures import go_architecture
from swarmlet.lab import containers, engines
from swarmlet.lab.cluster import Lab
from swarmlet.rules.routes.router import DEFAULT_IMAGE
from swarmlet.runtime.engine_address import engine_url

IMAGE = "swarmlet.invalid/traefik:3"
"""Names a registry that cannot exist: without a registry in the name, engines would ask Docker Hub."""


def is_available() -> bool:
    """Whether this machine has Traefik, as a program or as an image on its engine."""
    return find_program() is not None or (
        containers.engine_responds() and containers.has_image(DEFAULT_IMAGE)
    )


def load(lab: Lab, program: Path | None) -> str:
    """Puts a Traefik image on every engine of a lab of hosts, and returns its name.

    It is made from the program; without one it is the router's default image, from this machine's engine.
    """
    with tempfile.NamedTemporaryFile(suffix=".tar") as file:
        if program is not None:
            write(program, Path(file.name))
        else:
            with engines.client(engine_url()) as api:
                file.writelines(api.get_image(DEFAULT_IMAGE))
            file.flush()
        lab.load_image(Path(file.name), "")
    return DEFAULT_IMAGE if program is None else IMAGE


def write(program: Path, file: Path, name: str = IMAGE, user: str = "") -> None:
    """Writes the image as `docker save` would: a root file system's tar could not have an entry point."""
    with tempfile.TemporaryFile() as layer, tarfile.open(file, "w") as archive:
        with tarfile.open(fileobj=layer, mode="w", dereference=True) as root:
            root.add(program, "traefik")
            # Some builds need no library, but the loader.
            for loader in Path("/").glob("lib*/ld-linux*"):
                root.add(loader)
        layer.seek(0)
        digest = hashlib.file_digest(layer, "sha256").hexdigest()
        layer.seek(0)
        archive.addfile(archive.gettarinfo(arcname="layer.tar", fileobj=layer), layer)
        config = {
            "architecture": go_architecture(platform.machine()),
            "os": "linux",
            "config": {"Entrypoint": ["/traefik"], "User": user},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
        manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
        for member, content in (("config.json", config), ("manifest.json", manifest)):
            data = json.dumps(content).encode()
            entry = tarfile.TarInfo(member)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))


def find_program(path: str | None = None) -> Path | None:
    """Returns the path of Traefik, looked for in `path` or else in $PATH."""
    program = shutil.which("traefik", path=path)
    return None if program is None else Path(program)
