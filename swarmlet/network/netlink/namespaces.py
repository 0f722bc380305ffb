"""Network namespaces: making them, and working in them while the process stays in its own.

A thread enters the namespace for each call. Sockets and nftables contexts made there belong to that
namespace for good. The process and its other threads stay where they are, and nothing is forked.

A namespace exists for as long as a thread or a socket is in it, or a file holds it, as with `ip netns`.
"""

import asyncio
import ctypes
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

from swarmlet.api.errors import NotFound
from swarmlet.network.threads import POOL, resolve
from swarmlet.util.kernel_files import renumber_high

_CLONE_NEWNET = 0x40000000
_MS_BIND, _MS_REC, _MS_SHARED, _MNT_DETACH = 4096, 16384, 1 << 20, 2
_EINVAL = 22
_OWN = Path("/proc/self/ns/net")


_libc = ctypes.CDLL(None, use_errno=True)


class Namespace:
    """Holds a network namespace. Runs calls in it one after the other, in the order in which they came.

    It has a thread only while there are calls, so they must keep nothing in the thread.
    """

    def __init__(self, path: Path) -> None:
        """Opens the namespace at `path`: /run/netns/NAME, /proc/PID/ns/net or an engine's SandboxKey.

        Raises NotFound when there is none, PermissionError without CAP_SYS_ADMIN.
        """
        self.path = path
        self._descriptor = renumber_high(_open(path))
        self._release = weakref.finalize(self, os.close, self._descriptor)
        self._calls: deque[Callable[[], None]] = deque()
        """The first one is running."""
        self._calls_changed = threading.Condition()
        self._is_closed = False
        try:
            self.call(lambda: None)
        except BaseException:
            self._release()
            raise

    async def run[T](self, work: Callable[[], T]) -> T:
        """Runs `work` in the namespace's thread and returns or raises what it does."""
        return await asyncio.wrap_future(self._submit(work))

    def call[T](self, work: Callable[[], T]) -> T:
        """Runs `work` in the namespace like `run`, but blocking."""
        return self._submit(work).result()

    def close(self) -> None:
        """Releases the namespace after the calls under way. It lives for as long as others hold it."""
        with self._calls_changed:
            self._is_closed = True
            self._calls_changed.wait_for(lambda: not self._calls)
        self._release()

    def _submit[T](self, work: Callable[[], T]) -> Future[T]:
        """Queues `work` to run in the namespace. Raises NotFound after `close`."""

        def run_in_namespace() -> T:
            _setns(self._descriptor, self.path)
            try:
                return work()
            finally:
                leave()

        future: Future[T] = Future()
        with self._calls_changed:
            if self._is_closed:
                raise NotFound(f"the network namespace {self.path} is closed")
            if not self._calls:
                POOL.submit(self._run_calls)
            self._calls.append(partial(resolve, future, run_in_namespace))
        return future

    def _run_calls(self) -> None:
        """Runs the queued calls in order, until the queue is empty."""
        with self._calls_changed:
            call = self._calls[0]
        while True:
            call()
            # An exception refers to this frame, which would make a cycle.
            del call
            with self._calls_changed:
                self._calls.popleft()
                if not self._calls:
                    self._calls_changed.notify_all()
                    return
                call = self._calls[0]


def enter(path: Path) -> None:
    """Moves the calling thread into a network namespace. Raises NotFound or PermissionError."""
    descriptor = _open(path)
    try:
        _setns(descriptor, path)
    finally:
        os.close(descriptor)


def leave() -> None:
    """Moves the calling thread back into the process's own namespace."""
    # Without the permission, it has not entered another one either.
    with suppress(PermissionError):
        _setns(_own_descriptor(), _OWN)


def scratch(work: Callable[[], None]) -> None:
    """Runs `work` in a temporary namespace. Blocking. Raises what it raises, and OSError."""

    def run_in_new_namespace() -> None:
        if _libc.unshare(_CLONE_NEWNET) != 0:
            raise _error_from_errno("making a network namespace")
        work()

    with ThreadPoolExecutor(max_workers=1, thread_name_prefix="netns-new") as executor:
        executor.submit(run_in_new_namespace).result()


def make(path: Path) -> None:
    """Makes a namespace and the file that holds it. Raises OSError, PermissionError without CAP_SYS_ADMIN."""
    _share(path.parent)
    scratch(lambda: hold(Path("/proc/thread-self/ns/net"), path))


def hold(namespace: Path, path: Path) -> None:
    """Bind-mounts a namespace on `path` to keep it alive, replacing any earlier mount. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    release(path)
    path.touch(mode=0o444)
    if _libc.mount(bytes(namespace), bytes(path), b"none", _MS_BIND, None) != 0:
        error = _error_from_errno(f"holding a network namespace at {path}")
        path.unlink(missing_ok=True)
        raise error


def release(path: Path) -> None:
    """Unmounts and deletes a namespace's file, if it exists. Raises OSError."""
    while _libc.umount2(bytes(path), _MNT_DETACH) == 0:
        continue
    path.unlink(missing_ok=True)


def holds(path: Path, namespace_fd: int) -> bool:
    """Whether the file holds that namespace."""
    desired = os.fstat(namespace_fd)
    try:
        actual_status = path.stat()
    except FileNotFoundError:
        return False
    return (actual_status.st_dev, actual_status.st_ino) == (desired.st_dev, desired.st_ino)


def is_sandbox(path: Path) -> bool:
    """Whether there is a network namespace at that path, not merely a file."""
    try:
        return path.stat().st_dev == _nsfs_device()
    except OSError:
        return False


def _open(path: Path) -> int:
    try:
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        raise NotFound(f"no network namespace at {path}") from None


def _setns(descriptor: int, path: Path) -> None:
    _own_descriptor()
    if _libc.setns(descriptor, _CLONE_NEWNET) != 0:
        number = ctypes.get_errno()
        if number == 1:
            raise PermissionError(number, "entering a network namespace needs CAP_SYS_ADMIN", str(path))
        raise OSError(number, os.strerror(number), str(path))


@cache
def _own_descriptor() -> int:
    """Returns a cached descriptor of the process's own network namespace.

    It is opened before a thread enters another namespace, so that its return needs no free descriptor.
    """
    return _open(_OWN)


@cache
def _nsfs_device() -> int:
    return _OWN.stat().st_dev


def _share(directory: Path) -> None:
    """Shares mounts in the directory with all mount namespaces, as `ip netns` does."""
    directory.mkdir(parents=True, exist_ok=True)
    target = bytes(directory)
    if _libc.mount(b"", target, b"none", _MS_SHARED | _MS_REC, None) == 0:
        return
    if ctypes.get_errno() != _EINVAL:
        raise _error_from_errno(f"sharing the mounts of {directory}")
    if _libc.mount(target, target, b"none", _MS_BIND | _MS_REC, None) != 0:
        raise _error_from_errno(f"mounting {directory}")
    if _libc.mount(b"", target, b"none", _MS_SHARED | _MS_REC, None) != 0:
        raise _error_from_errno(f"sharing the mounts of {directory}")


def _error_from_errno(what: str) -> OSError:
    number = ctypes.get_errno()
    return OSError(number, f"{what}: {os.strerror(number)}")
