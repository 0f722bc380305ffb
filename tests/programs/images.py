"""Images of this machine's programs: one for each database, and one with all others that the cases need.

They are written as `docker save` does, which carries their settings and spares the engines a compression.
"""

import hashlib
import io
import json
import os
import platform
import re
import shutil
import subprocess
import tarfile
from collections.abc import Callable, Collection
from pathlib import Path

from tests.engine.engine import EngineMissing, root_file_system
from tests.network import databases, postgres

type Files = dict[str, Path]
"""Files and folders of this machine, by their paths in the image."""

_CACHE = databases.INSTALLED / "programs"
_APPS = Path(__file__).with_name("apps")
_UNNEEDED_PYTHON = re.compile(r"config-.*|test|sitecustomize.py|lib2to3|pydoc_data|ensurepip|distutils")


def name(program: str = "programs") -> str:
    """Returns the name of a database's image, or by default of the image of all other programs."""
    return f"programs.invalid/{program}:1"


def require(program: str) -> None:
    """Raises EngineMissing, with what to install, if this machine lacks the program."""
    _on_path("busybox", "busybox-static")
    if program == "postgres":
        postgres.programs()
    elif program == "mysql":
        if not (databases.INSTALLED / "mysql").is_dir():
            raise EngineMissing("not installed: mysql; .ci/run --all installs it")
    else:
        PROGRAMS[program]()


def write(programs: Collection[str], directory: Path) -> list[Path]:
    """Writes the images that have these programs into the directory, and returns their archives."""
    archives = [_write_database(program, directory) for program in DATABASES if program in programs]
    if others := [program for program in programs if program in PROGRAMS]:
        archives.append(_write_programs(others, directory))
    return archives


def _on_path(program: str, package: str) -> Path:
    if found := shutil.which(program):
        return Path(found)
    raise EngineMissing(f"not installed: {package}")


def _cached(folder: str, pattern: str = "") -> Path:
    if found := next(_CACHE.glob(f"{folder}/{pattern}".rstrip("/")), None):
        return found
    raise EngineMissing(f"not installed: {folder}; tests/programs/install.sh installs it")


def _python() -> Files:
    program = _on_path("/usr/bin/python3", "python3").resolve()
    library = Path("/usr/lib", program.name).iterdir()
    files = {str(path): path for path in library if not _UNNEEDED_PYTHON.fullmatch(path.name)}
    return files | {"/usr/bin/python3": program}


def _java() -> Files:
    _on_path("javac", "default-jdk-headless")
    return {str(_cached("java")): _cached("java")}


PROGRAMS: dict[str, Callable[[], Files]] = {
    "python": _python,
    "wheels": lambda: _python() | {"/wheels": _cached("wheels")},
    # These two find their libraries relative to their own paths.
    "node": lambda: {str(_cached("node", "bin/node")): _cached("node", "bin/node")},
    "java": _java,
    "php-fpm": lambda: {
        "/usr/bin/php-fpm": _cached("php-fpm", "usr/sbin/php-fpm*"),
        "/usr/share/zoneinfo/UTC": Path("/usr/share/zoneinfo/UTC"),
    },
    "nginx": lambda: {"/usr/bin/nginx": _on_path("nginx", "nginx")},
    "haproxy": lambda: {"/usr/bin/haproxy": _on_path("haproxy", "haproxy")},
    "dnsmasq": lambda: {"/usr/bin/dnsmasq": _cached("dnsmasq", "usr/sbin/dnsmasq")},
    # Redis is one program with several names. This one's package starts no service.
    "redis": lambda: {"/usr/bin/redis-server": _on_path("redis-check-rdb", "redis-tools")},
}
DATABASES = {
    "postgres": {"ExposedPorts": {"5432/tcp": {}}, "StopSignal": "SIGINT"},
    "mysql": {"ExposedPorts": {"3306/tcp": {}}},
}
"""What the official images set, beside `databases.image`."""
_INIT_SCRIPTS = {"postgres": "SELECT pg_sleep(6);\n", "mysql": "DO SLEEP(6);\n"}
"""They stand for the loading of a schema, or of MySQL's time zones, by the temporary server."""
_QUERY_PAGE = """#!/bin/sh
printf 'Content-Type: text/plain\\r\\n\\r\\n'
exec $SQL "SELECT 'ok', count(*) FROM orders"
"""


def _write_programs(programs: Collection[str], directory: Path) -> Path:
    files = {"/apps": _APPS}
    for program in programs:
        files |= PROGRAMS[program]()
    if "java" in programs:
        subprocess.run(["javac", "-d", directory / "classes", _APPS / "Server.java"], check=True)
        files["/classes"] = directory / "classes"
    root = directory / "programs.root"
    root.write_bytes(root_file_system())
    with tarfile.open(root, "a", dereference=True) as tar:
        for path, source in (files | _libraries(files)).items():
            tar.add(source, path)
        tar.add(_on_path("busybox", "busybox-static"), "bin/mkdir")
        _add(tar, "etc/passwd", "root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n")
        _add(tar, "etc/group", "root:x:0:\nnogroup:x:65534:\n")
    variables = [f"PATH=/usr/bin:/bin:{_CACHE}/node/bin:{_CACHE}/java/bin", "PYTHONPATH=/wheels"]
    return _write_archive(root, name(), {"Env": variables, "WorkingDir": "/apps"})


def _libraries(files: Files) -> Files:
    """Returns the shared libraries that the programs among the files, and the modules below them, need."""
    binaries = [source for source in files.values() if source.is_file() and os.access(source, os.X_OK)]
    binaries += [module for source in files.values() for module in source.glob("**/*.so")]
    linked = subprocess.run(["ldd", *binaries], capture_output=True, text=True, check=False).stdout
    paths = {Path(os.path.normpath(path)) for path in re.findall(r"(/\S+) \(0x", linked)}
    return {str(path): path for path in paths if set(files.values()).isdisjoint(path.parents)}


def _write_database(program: str, directory: Path) -> Path:
    """The image also has a web page for busybox's httpd, which runs a query with the client in $SQL."""
    root, image = directory / f"{program}.root", databases.image(program)
    databases.write_root(program, root)
    with tarfile.open(root, "a") as tar:
        _add(tar, "docker-entrypoint-initdb.d/init.sql", _INIT_SCRIPTS[program])
        _add(tar, "www/cgi-bin/index.cgi", _QUERY_PAGE)
    variables = {"PATH": "/usr/local/bin:/usr/bin:/bin", **image.variables}
    config = {
        "Env": [f"{variable}={value}" for variable, value in variables.items()],
        "Volumes": {image.volume: {}},
        "Entrypoint": ["docker-entrypoint.sh"],
        "Cmd": [image.server],
    }
    return _write_archive(root, name(program), config | DATABASES[program])


def _write_archive(root: Path, image: str, config: dict) -> Path:
    """Replaces the tar of a root file system by an image with that layer, and returns the image's file."""
    with root.open("rb") as layer:
        digest = hashlib.file_digest(layer, "sha256").hexdigest()
    description = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [image], "Layers": ["layer.tar"]}]
    archive = root.with_suffix(".tar")
    with tarfile.open(archive, "w") as tar:
        _add(tar, "manifest.json", json.dumps(manifest))
        _add(tar, "config.json", json.dumps(description))
        tar.add(root, "layer.tar")
    root.unlink()
    return archive


def _add(tar: tarfile.TarFile, path: str, text: str) -> None:
    entry = tarfile.TarInfo(path)
    entry.size, entry.mode = len(text), 0o755
    tar.addfile(entry, io.BytesIO(text.encode()))
