"""Images for every engine of a lab of hosts: `lab image load`.

A copy of the file is kept in the lab's directory; `engines` loads it into the engines, also into
those that start later. Blocking.
"""

import shutil
import tarfile
from pathlib import Path

from swarmlet.api.errors import InvalidArgument
from swarmlet.util.directory_lock import locked

DIRECTORY = "images"
_ARCHIVE_MEMBERS = {"manifest.json", "index.json", "oci-layout", "repositories"}


def keep(file: Path, name: str, directory: Path) -> Path:
    """Copies an image into `directory` for `engines.load_missing`; returns the copy.

    `name` is REPOSITORY[:TAG] for the tar of a root file system, and empty for the output of
    `docker save`, which contains its names. Raises InvalidArgument.
    """
    if is_archive(file):
        if name:
            raise InvalidArgument(f"{file} was written by `docker save` and has its names; leave out --name")
    elif not name:
        raise InvalidArgument(f"{file} is the tar of a root file system; say with --name what to call it")
    directory.mkdir(mode=0o700, exist_ok=True)
    with locked(directory):
        number = 1 + max((int(archive.stem) for archive in directory.glob("*.tar")), default=0)
        (directory / f"{number}.name").write_text(name)
        copy_path = directory / f"{number}.tar"
        temporary = copy_path.with_suffix(".new")
        try:
            shutil.copyfile(file, temporary)
        except OSError as error:
            raise InvalidArgument(f"cannot read {file}: {error.strerror}") from error
        temporary.replace(copy_path)
    return copy_path


def is_archive(file: Path) -> bool:
    """Whether the file is the output of `docker save`, not the tar of a root file system.

    Raises InvalidArgument for anything but a tar, compressed or not.
    """
    try:
        with tarfile.open(file) as tar:
            return any(member.name.removeprefix("./") in _ARCHIVE_MEMBERS for member in tar)
    except (OSError, tarfile.TarError, EOFError) as error:
        raise InvalidArgument(f"{file} is not an image: {error}") from error
