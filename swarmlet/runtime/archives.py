"""A directory as a tar stream and back, by the host's GNU tar; and a checksum of all that a copy must keep.

Python's tarfile writes neither holes nor extended attributes.
"""

import asyncio
import errno
import fcntl
import hashlib
import os
import re
import stat
import subprocess
import tempfile
import threading
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import IO

from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.api.wire import TRANSFER_CHUNK_BYTES
from swarmlet.util.task_set import cancel

TRANSFERS_MAX = 8
"""The limit of concurrent transfers. Each uses up to two threads."""
WRITEBACK_BYTES = 32 << 20
"""A background sync starts after this many unpacked bytes, so that the final sync is short."""

_KEEP_ALL = ("--numeric-owner", "--xattrs", "--xattrs-include=*", "--xattrs-exclude=security.selinux")
_END_OF_ARCHIVE = bytes(1024)
_BLOCK_BYTES = 512 << 10
"""The checksum's block size. Nodes of different versions compare checksums, so it must not change."""
_ZEROS = bytes(_BLOCK_BYTES)
_MESSAGE_BYTES_MAX = 600
_LINE_BYTES_MAX = 64 << 10
_FOREIGN_ATTRIBUTE = re.compile(
    r"l?setxattrat: Cannot set '(?!(?:user|trusted|security|system)\.)(.{1,255}?)' extended attribute"
)
_REFUSALS = (
    (
        r"Removing leading `/+' from",
        'it has absolute paths; make it with relative ones: "tar -C DIRECTORY -cf FILE ."',
    ),
    (r"Removing leading `.*\.\./?' from|.*: Member name contains '\.\.'", 'it has a path with ".."'),
    (
        r"Archive is compressed|.*does not look like a tar archive",
        "it does not look like a tar archive, plain or compressed with gzip",
    ),
    (r"Unexpected EOF", "it is cut off"),
    (r"Skipping to next header|A lone zero block", "it is damaged"),
    (r".*(: Wrote only \d+ of|No space left on device)", "the node's disk is full"),
    (
        r"l?setxattrat: Cannot set ('.*') extended attribute for file (.*)",
        r"the node's file system cannot store the extended attribute \1 of \2",
    ),
)
"""tar's messages, which often say what it would do instead, and the reason for the user."""

_threads = ThreadPoolExecutor(2 * TRANSFERS_MAX, "archive")


class ChangedWhileRead(FailedPrecondition):
    """The archive is complete, but some of its files were written to meanwhile."""


async def pack(directory: Path) -> AsyncGenerator[bytes]:
    """Yields the directory as a tar archive.

    Raises FailedPrecondition; ChangedWhileRead only after the last chunk.
    """
    # Without access and change times, which no copy keeps.
    options = ("--create", "--sparse", "--format=posix", "--pax-option=delete=atime,delete=ctime", ".")
    async with _tar(directory, *options) as (tar, messages):
        assert tar.stdout is not None
        while chunk := await _in_thread(tar.stdout.read, TRANSFER_CHUNK_BYTES):
            yield chunk
        if status := await _in_thread(tar.wait):
            raise (ChangedWhileRead if status == 1 else FailedPrecondition)(_first_lines(messages))


async def unpack(chunks: AsyncIterator[bytes], directory: Path) -> str:
    """Unpacks into an empty directory; tar writes nothing outside it. Returns a warning, or nothing.

    Raises InvalidArgument, FailedPrecondition.
    """
    async with (
        _tar(directory, "--extract", "--same-owner", "--same-permissions") as (tar, messages),
        _writeback(directory) as count_written,
    ):
        assert tar.stdin is not None
        tail = b""
        # It stops reading at the end of the archive, and at some errors.
        with suppress(BrokenPipeError):
            async for chunk in chunks:
                tail = (tail + chunk[-len(_END_OF_ARCHIVE) :])[-len(_END_OF_ARCHIVE) :]
                await _in_thread(tar.stdin.write, chunk)
                count_written(len(chunk))
            await _in_thread(tar.stdin.close)
        status = await _in_thread(tar.wait)
        # Also what tar only warns of: an absolute path, an attribute that the disk cannot store.
        refusal, skipped = await _in_thread(_read_messages, messages)
        if status or refusal:
            raise InvalidArgument(f"cannot unpack the archive: {refusal or 'tar was killed'}")
        if tail != _END_OF_ARCHIVE:
            raise InvalidArgument("the archive is cut off, or has other data after its end")
    return f"skipped extended attributes that Linux does not have, such as {skipped}" if skipped else ""


async def check_links(directory: Path) -> None:
    """Raises InvalidArgument for a symbolic link that leads out of the directory."""

    def check(entries: Iterator[tuple[str, os.stat_result]]) -> None:
        root = directory.resolve()
        for name, status in entries:
            if stat.S_ISLNK(status.st_mode) and not Path(os.path.realpath(root / name)).is_relative_to(root):
                raise InvalidArgument(
                    f"{name!r} in the archive is a link to {str((root / name).readlink())!r}, outside the "
                    "volume; if that is meant, use --allow-outside-links"
                )

    await _walk_in_thread(directory, check)


async def used_bytes(directory: Path) -> int:
    """Returns the bytes used on disk: holes are not counted, and hard-linked files only once."""
    return await _walk_in_thread(
        directory, lambda entries: sum({s.st_ino: s.st_blocks for _, s in entries}.values()) * 512
    )


async def has_newer_file(directory: Path, since_ns: int) -> bool:
    """Whether anything but a directory was created or changed after that time."""
    return await _walk_in_thread(
        directory,
        lambda entries: any(not stat.S_ISDIR(s.st_mode) and s.st_ctime_ns > since_ns for _, s in entries),
    )


async def checksum(directory: Path) -> str:
    """Hashes names, types, modes, owners, times, links of both kinds, extended attributes and contents."""

    def digest(entries: Iterator[tuple[str, os.stat_result]]) -> str:
        total = hashlib.sha256()
        first_names: dict[int, str] = {}
        for name, status in entries:
            path = f"{directory}/{name}"
            fields: list[object] = [name, status.st_mode, status.st_uid, status.st_gid, int(status.st_mtime)]
            if stat.S_ISSOCK(status.st_mode):
                # No archive has one.
                continue
            if stat.S_ISLNK(status.st_mode):
                fields.append(os.readlink(path))  # noqa: PTH115 - a Path would normalize the target
            elif stat.S_ISREG(status.st_mode):
                first = first_names.setdefault(status.st_ino, name) if status.st_nlink > 1 else name
                fields += [
                    first,
                    status.st_size,
                    _content_checksum(path, status.st_size) if first == name else 0,
                ]
            total.update(ascii([*fields, _attributes(path)]).encode())
        return total.hexdigest()

    return await _walk_in_thread(directory, digest)


async def sync(directory: Path) -> None:
    """Returns when everything on the directory's file system is on disk. Raises FailedPrecondition."""
    command = ["sync", "--file-system", str(directory)]
    done = await _in_thread(lambda: subprocess.run(command, capture_output=True, text=True, check=False))
    if done.returncode:
        raise FailedPrecondition(done.stderr.strip())


@asynccontextmanager
async def _writeback(directory: Path) -> AsyncIterator[Callable[[int], None]]:
    """Yields a callback that counts written bytes, and syncs in the background. Raises like `sync`.

    No error is dropped: the kernel reports a failed write to one sync only.
    """
    syncing: asyncio.Task[None] | None = None
    unsynced_bytes = 0

    def count_written(count: int) -> None:
        nonlocal syncing, unsynced_bytes
        unsynced_bytes += count
        if unsynced_bytes >= WRITEBACK_BYTES and (syncing is None or syncing.done()):
            if syncing is not None:
                syncing.result()
            syncing, unsynced_bytes = asyncio.create_task(sync(directory)), 0

    try:
        yield count_written
        if syncing is not None:
            await syncing
    finally:
        await cancel(syncing)


@asynccontextmanager
async def _tar(
    directory: Path, mode: str, *options: str
) -> AsyncIterator[tuple[subprocess.Popen[bytes], IO[bytes]]]:
    """Starts tar in the directory, yields the process and the file with its stderr, and kills it on exit."""
    is_packing = mode == "--create"
    quiet = ("--warning=no-file-ignored", "--warning=no-timestamp", "--warning=no-unknown-keyword")
    with tempfile.TemporaryFile() as messages:
        try:
            tar = subprocess.Popen(  # noqa: ASYNC220 - the loop's own way forks, which gRPC's threads do not survive
                [
                    "tar",
                    mode,
                    "--file=-",
                    "--blocking-factor=128",
                    f"--directory={directory}",
                    *_KEEP_ALL,
                    *quiet,
                    *options,
                ],
                stdin=subprocess.DEVNULL if is_packing else subprocess.PIPE,
                stdout=subprocess.PIPE if is_packing else subprocess.DEVNULL,
                stderr=messages,
                env={"LC_ALL": "C", "PATH": os.environ.get("PATH", os.defpath)},
            )
        except OSError as error:
            raise FailedPrecondition(
                f"cannot run tar ({error.strerror}): install GNU tar on the node"
            ) from error
        pipe = tar.stdout or tar.stdin
        assert pipe is not None
        try:
            with suppress(PermissionError):
                fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, TRANSFER_CHUNK_BYTES)
            yield tar, messages
        finally:
            tar.kill()
            await _in_thread(tar.wait)
            with suppress(BrokenPipeError):
                pipe.close()


def _read_messages(messages: IO[bytes]) -> tuple[str, str]:
    """Returns why the archive is refused, and the first attribute of another system that tar skipped."""
    messages.seek(0)
    skipped = ""
    while data := messages.readline(_LINE_BYTES_MAX):
        line = data.decode(errors="replace").strip().removeprefix("tar: ")
        if foreign := _FOREIGN_ATTRIBUTE.match(line):
            skipped = skipped or foreign[1]
            continue
        line = line[:_MESSAGE_BYTES_MAX]
        reasons = (match.expand(text) for pattern, text in _REFUSALS if (match := re.match(pattern, line)))
        return next(reasons, line), skipped
    return "", skipped


def _first_lines(messages: IO[bytes]) -> str:
    """Returns the first two lines of tar's stderr as one error message."""
    messages.seek(0)
    lines = messages.read(_MESSAGE_BYTES_MAX).decode(errors="replace").splitlines()
    return "; ".join(line.removeprefix("tar: ") for line in lines[:2]) or "tar was killed"


async def _in_thread[T](function: Callable[..., T], *arguments: object) -> T:
    return await asyncio.get_running_loop().run_in_executor(_threads, function, *arguments)


async def _walk_in_thread[T](
    directory: Path, consume: Callable[[Iterator[tuple[str, os.stat_result]]], T]
) -> T:
    """Runs `consume` in a thread on the tree's entries, in a fixed order. Raises FailedPrecondition."""
    is_cancelled = threading.Event()

    def entries() -> Iterator[tuple[str, os.stat_result]]:
        pending = ["."]
        while pending and not is_cancelled.is_set():
            name = pending.pop()
            # A running task may remove files meanwhile.
            with suppress(FileNotFoundError):
                status = os.lstat(f"{directory}/{name}")
                if stat.S_ISDIR(status.st_mode):
                    pending += sorted(f"{name}/{child}" for child in os.listdir(f"{directory}/{name}"))  # noqa: PTH208
                yield name, status

    try:
        return await _in_thread(consume, entries())
    except OSError as error:
        raise FailedPrecondition(f"cannot read {error.filename}: {error.strerror}") from error
    finally:
        is_cancelled.set()


def _content_checksum(path: str, size_bytes: int) -> int:
    """Returns a CRC-32 of the file. Skips blocks of zeros, as file systems differ in which are holes."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    crc = offset = 0
    try:
        while offset < size_bytes:
            block = os.pread(descriptor, min(_BLOCK_BYTES, size_bytes - offset), offset)
            if not _ZEROS.startswith(block):
                crc = zlib.crc32(block, zlib.crc32(offset.to_bytes(8), crc))
                offset += _BLOCK_BYTES
                continue
            try:
                offset = os.lseek(descriptor, offset + _BLOCK_BYTES, os.SEEK_DATA)
                offset -= offset % _BLOCK_BYTES
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
                break
        return crc
    finally:
        os.close(descriptor)


def _attributes(path: str) -> list[tuple[str, bytes]]:
    """Returns the extended attributes except the SELinux label, which each host sets by its own policy."""
    try:
        names = sorted(set(os.listxattr(path, follow_symlinks=False)) - {"security.selinux"})
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return []
    return [(name, os.getxattr(path, name, follow_symlinks=False)) for name in names]
