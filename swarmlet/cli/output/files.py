"""Where a command writes an archive or a backup: standard output, a device, or a file that appears whole."""

import errno
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from swarmlet.client.errors import CliError
from swarmlet.util.files import sync_directory

_NO_LINKS = (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS)


def is_stdout(name: str) -> bool:
    """Whether the name is "-", or leads to what standard output is, as /dev/stdout does."""
    with suppress(OSError, ValueError):
        return name == "-" or os.path.samestat(Path(name).stat(), os.fstat(sys.stdout.fileno()))
    return False


def check_output(name: str, *, overwrite: bool) -> None:
    """Raises CliError for a terminal, and for a file that must not be replaced."""
    if is_stdout(name):
        if sys.stdout.isatty():
            raise CliError("cowardly refusing to write an archive to a terminal: name a file, or redirect")
    elif Path(name).is_file() and not overwrite:
        raise _exists_error(name)


@contextmanager
def output_file(name: str, *, overwrite: bool) -> Iterator[IO[bytes]]:
    """Opens the output. Raises CliError.

    A file has mode 0600, and gets its name only when it is complete and on disk, so that a failure destroys
    no earlier one. Symbolic links are followed, never replaced.
    """
    try:
        if is_stdout(name):
            yield sys.stdout.buffer
            sys.stdout.buffer.flush()
        elif Path(name).exists() and not Path(name).is_file():
            with Path(name).open("wb") as device:
                yield device
        else:
            with _atomic_file(Path(os.path.realpath(name)), overwrite=overwrite) as file:
                yield file
    except FileExistsError:
        raise _exists_error(name) from None
    except BrokenPipeError:
        raise
    except OSError as error:
        raise CliError(f"cannot write {name}: {error.strerror}") from None


@contextmanager
def _atomic_file(path: Path, *, overwrite: bool) -> Iterator[IO[bytes]]:
    """Yields a temporary file, which is synced and moved to `path` only if the block succeeds."""
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    temporary = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        if overwrite:
            temporary.replace(path)
        else:
            _link(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)
    sync_directory(path.parent)


def _link(temporary: Path, path: Path) -> None:
    """Hard-links the file to `path`, or renames it where links are unsupported. Raises FileExistsError."""
    try:
        # Unlike a rename, a link never replaces a file that was created there meanwhile.
        path.hardlink_to(temporary)
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
        if path.exists():
            raise FileExistsError from None
        temporary.replace(path)


def _exists_error(name: str) -> CliError:
    return CliError(f"{name} exists already; use --force to overwrite it")
