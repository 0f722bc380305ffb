"""The web service that the lab suggests, and that the demo and the measurements run.

In the process runtime it is a small server in Python, bound to its task's address. On a Docker
Engine it is busybox' server in an image that is made locally, because a lab must work without a
registry.
"""

import io
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.lab import containers, engines
from swarmlet.runtime.engine_address import engine_url, socket_path

TARGET_PORT = 8000
PUBLISHED_PORT = 8080
SLOW_START_SECONDS = 3
"""How long the second version in the demos takes to listen."""
IMAGE = "swarmlet.invalid/web:1"
"""Names a registry that cannot exist: without a registry in the name, engines would ask Docker Hub."""
_FALLBACK_IMAGE = "busybox:stable"
# A task's PATH; what is elsewhere must be named in full.
_TASK_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# A shell that is a container's first process ends at SIGTERM only if it has a trap for it.
_BUSYBOX_SERVER = (
    'mkdir -p /www; echo "web version $VERSION: $HOSTNAME" > /www/index.html; '
    "trap 'exit 0' TERM; sleep ${START_SECONDS:-0}; "
    f"httpd -f -p {TARGET_PORT} -h /www & wait"
)

_CREATE = ("service", "create", "--name", "web", "--replicas", "3")
_APPLETS = ("sh", "httpd", "sleep", "mkdir", "echo", "cat", "ls", "env", "hostname", "wget", "true")


def suggestion(runtime: str, port: int = PUBLISHED_PORT) -> list[str]:
    """Returns the `swarmlet` arguments that create an example web service, for a new user to paste."""
    if runtime == "docker":
        return [*_CREATE, "--publish", f"{port}:80", "nginx:alpine"]
    server = [python(), "-m", "http.server", "--bind", "{{.Task.Address}}", str(TARGET_PORT)]
    return [*_CREATE, "--publish", f"{port}:{TARGET_PORT}", "web", *server]


def suggestions_without_registry(directory: Path) -> tuple[list[str], list[str]] | None:
    """Writes an image into the lab's directory; None if this machine has no static busybox for that.

    Returns the arguments of `lab image load`, and those of the `swarmlet` command that runs the image.
    """
    if (binary := static_busybox()) is None:
        return None
    file = directory / "web.tar"
    _write_root_file_system(binary, file)
    flags = ["--no-resolve-image", "--env", "VERSION=1", "--publish", f"{PUBLISHED_PORT}:{TARGET_PORT}"]
    return ["--name", IMAGE, str(file)], [*_CREATE, *flags, IMAGE, "serve"]


def prepare(runtime: str, directory: Path) -> list[str]:
    """Image and command of the web service, ready for `service create ... IMAGE COMMAND ARG...`.

    Raises FailedPrecondition when an engine has no suitable image. Blocking.
    """
    if runtime == "docker":
        return [image(), "sh", "-c", _BUSYBOX_SERVER]
    script = directory / "web.py"
    shutil.copyfile(Path(__file__).with_name("web.py"), script)
    return ["web", python(), str(script), "{{.Task.Address}}", str(TARGET_PORT)]


def python() -> str:
    """The command for Python inside a task."""
    return "python3" if shutil.which("python3", path=_TASK_PATH) else sys.executable


def image() -> str:
    """The name of a busybox image on the default engine; made or pulled if it is missing. Blocking."""
    if containers.has_image(IMAGE):
        return IMAGE
    path, binary = socket_path(engine_url()), static_busybox()
    if path is not None and binary is not None:
        with tempfile.NamedTemporaryFile() as file:
            _write_root_file_system(binary, Path(file.name))
            engines.load(path, Path(file.name), IMAGE)
        return IMAGE
    try:
        containers.pull(_FALLBACK_IMAGE)
    except SwarmletError as error:
        raise FailedPrecondition(
            "no image for the web service: install the package busybox-static, "
            f"or let the engine pull {_FALLBACK_IMAGE} ({error})"
        ) from error
    return _FALLBACK_IMAGE


def prepare_hosts(load_image: Callable[[Path, str], None], busybox: Path | None = None) -> list[str]:
    """Loads the example's image into a lab of hosts or VMs, and returns the service's image and command.

    Needs a static `busybox`, by default that of `static_busybox`. Blocking.
    """
    binary = busybox or static_busybox()
    assert binary is not None
    with tempfile.NamedTemporaryFile() as file:
        _write_root_file_system(binary, Path(file.name))
        load_image(Path(file.name), IMAGE)
    return [IMAGE, "sh", "-c", _BUSYBOX_SERVER]


def static_busybox() -> Path | None:
    path = shutil.which("busybox", path=_TASK_PATH)
    if path is None:
        return None
    # A dynamic program names its loader at its beginning, and an empty image has none.
    return None if b"/ld-" in Path(path).read_bytes()[:4096] else Path(path)


def _write_root_file_system(busybox: Path, file: Path) -> None:
    with tarfile.open(file, "w") as archive:
        for name in ("bin", "tmp", "etc"):
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode = tarfile.DIRTYPE, 0o1777 if name == "tmp" else 0o755
            archive.addfile(entry)
        archive.add(busybox.resolve(), "bin/busybox")
        script = f"#!/bin/sh\n{_BUSYBOX_SERVER}\n".encode()
        entry = tarfile.TarInfo("bin/serve")
        entry.mode, entry.size = 0o755, len(script)
        archive.addfile(entry, io.BytesIO(script))
        for applet in _APPLETS:
            entry = tarfile.TarInfo(f"bin/{applet}")
            entry.type, entry.linkname = tarfile.SYMTYPE, "busybox"
            archive.addfile(entry)
