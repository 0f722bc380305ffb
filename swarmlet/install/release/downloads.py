"""Fetches the lock's files once, and verifies them before each use. Blocking.

pip and rattler, a library of conda's, find the files. So the user's mirrors and proxies apply.
"""

import asyncio
import hashlib
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path, PurePosixPath
from typing import Final

lazy import rattler
lazy from rattler.package_streaming import download_to_writer

from swarmlet.api.errors import FailedPrecondition, Unavailable
from swarmlet.install.release.lock import lock_for, pip_target
from swarmlet.util.files import user_cache

VARIABLE: Final = "SWARMLET_DOWNLOADS"
"""Names another folder for the files."""
STALL_SECONDS: Final = 60.0


def interpreter_files(machine: str) -> list[Path]:
    """Returns the conda packages of the servers' Python. Raises SwarmletError or OSError."""
    return _verified(machine, lock_for(machine).interpreter, _fetch_from_channel)


def library_files(machine: str) -> list[Path]:
    """Returns the wheels and source archives of the dependencies. Raises SwarmletError or OSError."""
    return _verified(machine, lock_for(machine).libraries, _fetch_from_index)


def _verified(
    machine: str, digests: Mapping[str, str], fetch: Callable[[str, Mapping[str, str], Path], None]
) -> list[Path]:
    """Fetches the files that the folder lacks, and returns all of them if they have their digests."""
    folder = Path(os.environ.get(VARIABLE) or user_cache() / "downloads", machine).absolute()
    paths = {name: folder / PurePosixPath(name).name for name in digests}
    if missing_digests := {name: digests[name] for name, path in paths.items() if not path.exists()}:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder) as staging:
            try:
                fetch(machine, missing_digests, Path(staging))
            except Unavailable as error:
                raise Unavailable(
                    f"cannot download the release's files to {folder}: {error.message}\n"
                    f"Without the internet, set {VARIABLE} to a folder that has them: see "
                    '"swarmlet system bundle --help"'
                ) from error
            for name, digest in missing_digests.items():
                download = Path(staging, paths[name].name)
                _verify(download, digest, "Check this computer's proxy and package mirrors")
                download.replace(paths[name])
    for name, path in paths.items():
        _verify(path, digests[name], f"Delete it from {folder}, so that it is fetched again")
    return list(paths.values())


def _verify(path: Path, expected_digest: str, hint: str) -> None:
    if (digest := hashlib.sha256(path.read_bytes()).hexdigest()) != expected_digest:
        raise FailedPrecondition(
            f"{path.name} is not the file that Swarmlet was tested with: its SHA-256 is {digest}, "
            f"not {expected_digest}. {hint}"
        )


def _fetch_from_channel(machine: str, digests: Mapping[str, str], folder: Path) -> None:
    """Downloads conda packages into the folder. Raises Unavailable."""

    try:
        client = rattler.Client.from_config(rattler.Config.load_from_default_locations("swarmlet"))
        channel_url = rattler.Channel(lock_for(machine).channel).base_url
        for path in digests:
            asyncio.run(_download(client, channel_url + path, folder / PurePosixPath(path).name))
    except ModuleNotFoundError as error:
        raise Unavailable("a server's own Swarmlet downloads nothing, so use your computer's") from error
    except Exception as error:
        # rattler's errors have no common class, and a mirror's address may hold a password.
        reason = re.sub(r"//[^/\s]*@", "//", str(error))
        raise Unavailable(
            f"{lock_for(machine).channel}: {reason}. Check this computer's connection, proxy and mirrors"
        ) from None


async def _download(client: rattler.Client, url: str, path: Path) -> None:
    """Downloads a file, however slowly. Raises TimeoutError once nothing has arrived for `STALL_SECONDS`."""
    with path.open("wb") as file:
        download = asyncio.create_task(download_to_writer(client, url, file))
        size_bytes = 0
        while not (await asyncio.wait([download], timeout=STALL_SECONDS))[0]:
            if file.tell() == size_bytes:
                raise TimeoutError(f"nothing has arrived for {STALL_SECONDS:.0f} s")
            size_bytes = file.tell()
        download.result()


def _fetch_from_index(machine: str, digests: Mapping[str, str], folder: Path) -> None:
    """Downloads wheels and source archives into the folder. Raises Unavailable.

    pip also fetches setuptools, to read the metadata of a source archive.
    """
    requirements = folder / "requirements.txt"
    with requirements.open("w") as file:
        for name, digest in digests.items():
            project, version, *_ = name.removesuffix(".tar.gz").split("-")
            file.write(f"{project}=={version} --hash=sha256:{digest}\n")
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps"]
    command += [*pip_target(lock_for(machine).python_version, machine), f"--requirement={requirements}"]
    result = subprocess.run(
        [*command, f"--dest={folder}"], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    if result.returncode != 0:
        errors = re.search(r"(?ms)^error:.*", result.stderr, re.IGNORECASE)
        raise Unavailable((errors[0] if errors else result.stderr).strip())
