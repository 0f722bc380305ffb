"""Limits on the size of a project, and on what its aliases, variables, ranges and `extends` expand to."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final

from swarmlet.api.errors import InvalidArgument
from swarmlet.util.textfile import FILE_BYTES_MAX as FILE_BYTES_MAX

DEPTH_MAX: Final = 100
"""The deepest nesting of mappings and lists, and the longest chain of `extends`."""


class TooLarge(InvalidArgument):
    """A limit is exceeded. Not a ComposeError, which is collected while reading continues."""

    is_located = False


class Quota:
    """A size limit that all files of a project consume together."""

    def __init__(self, limit: int, unit: str) -> None:
        self.limit = self.left = limit
        self._unit = unit

    def use(self, amount: int, cause: str = "") -> None:
        """Takes `amount` from the quota.

        Raises TooLarge; `cause` is what has multiplied the amount, if anything.
        """
        self.left -= amount
        if self.left < 0:
            raise TooLarge(f"the stack has more than {self.limit:,} {self._unit}{cause and f' ({cause})'}")


class Budget:
    """The size quotas of one project."""

    def __init__(self) -> None:
        self.values = Quota(100_000, "values")
        """Counts YAML values, again for each use of an alias, and lines of env files."""
        self.copies = Quota(500_000, "repeated values")
        """What `extends`, `env_file` and variables insert."""
        self.characters = Quota(32_000_000, "characters")
        self.ports = Quota(50_000, "ports")
        self.data_bytes = Quota(256 << 20, "bytes in secrets and configs")


@contextmanager
def located(location: str) -> Iterator[None]:
    """Prefixes the message of a TooLarge from the block with the place, unless it already has one."""
    try:
        yield
    except TooLarge as error:
        if not error.is_located:
            error.args, error.is_located = (f"{location}: {error}",), True
        raise


def read_stream(stream: BinaryIO) -> bytes:
    """Reads at most FILE_BYTES_MAX + 1 bytes, so that an oversized or endless stream can be detected."""
    return stream.read(FILE_BYTES_MAX + 1)


def read_file(path: Path) -> bytes:
    """Reads a file with the limit of `read_stream`. Raises OSError."""
    with path.open("rb") as stream:
        return read_stream(stream)
