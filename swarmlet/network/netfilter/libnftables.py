"""The nftables library, in this process: a change takes a millisecond, starting `nft` takes thirty."""

import ctypes
import ctypes.util
import errno
import functools
import json
import os
import resource
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from pyroute2.netlink import NETLINK_NETFILTER, NLMSG_ERROR
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_NFTABLES
from pyroute2.netlink.nfnetlink.nftsocket import NFT_MSG_GETGEN, NFT_MSG_GETTABLE, nft_table_msg

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.netlink.raw import HEADER, query
from swarmlet.network.netlink.rtnetlink import NetlinkRequest, attributes, encode
from swarmlet.network.virtual_services import BalancerFailed
from swarmlet.util.kernel_files import FD_SETSIZE

_JSON_OUTPUT = 1 << 4
_TERSE_OUTPUT = 1 << 11
_ERROR_TEXT_MAX = 500
_FREE_DESCRIPTORS_MIN = 256
"""The library calls select(), which aborts the process if its socket's number is 1,024 or more. The margin is
for what other threads open meanwhile."""
_PROGRAM_TIMEOUT_SECONDS = 30.0
_PROBE_TABLE = "ip6 swarmlet_tried"
GET_GENERATION = NetlinkRequest(NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETGEN, 0, bytes(4), "reading it")
_NFTA_GEN_ID = 1
_LIBRARY_LOCK = threading.Lock()
"""The library is not thread-safe, even with a context for each thread: two listings at once mix up the types
of their sets, or abort the process."""
_QUEUE_LOCK = threading.Lock()
"""Calls without priority wait here first, so that at most one of them is ahead of a call with priority."""
_has_priority = ContextVar("has_priority", default=False)
_OWN_NAMESPACE = Path("/proc/thread-self/ns/net")
_generations: WeakValueDictionary[int, Generations] = WeakValueDictionary()
"""By the inode of their namespace."""
FAMILIES = {"inet": 1, "ip": socket.AF_INET, "ip6": socket.AF_INET6}


@contextmanager
def priority() -> Iterator[None]:
    """Lets this thread's commands overtake the waiting ones of starting containers."""
    token = _has_priority.set(True)
    try:
        yield
    finally:
        _has_priority.reset(token)


def generation() -> int:
    """A number that rises with every transaction in the calling thread's namespace. Raises BalancerFailed."""
    response = _query(GET_GENERATION)
    if response is None:
        raise BalancerFailed("nftables did not return its generation")
    return int.from_bytes(attributes(response, start=4)[_NFTA_GEN_ID])


def _query(request: NetlinkRequest) -> bytes | None:
    """Returns the payload of the reply; None if the object does not exist. Raises BalancerFailed."""
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as kernel:
            response = query(kernel, request)
    except OSError as error:
        raise BalancerFailed(f"nftables cannot be read: {error}") from error
    payload = response[HEADER.size :]
    if HEADER.unpack_from(response)[1] != NLMSG_ERROR:
        return payload
    number = -int.from_bytes(payload[:4], sys.byteorder, signed=True)
    if number != errno.ENOENT:
        raise BalancerFailed(f"nftables cannot be read: {os.strerror(number)}")
    return None


@functools.cache
def _table_request(table: str) -> NetlinkRequest:
    family, name = table.split()
    payload = encode(nft_table_msg, {"NFTA_TABLE_NAME": name}, nfgen_family=FAMILIES[family])
    return NetlinkRequest(NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETTABLE, 0, payload, "reading a table")


class Generations:
    """Remembers the generation at which tables of a namespace were known to be as they were written.

    Reading the generation takes microseconds, listing the rules of hundreds of services a tenth of a second.
    While the generation stays the same, the rules need not be listed.
    """

    def __init__(self) -> None:
        self._generation_by_table: dict[str, int] = {}

    def is_intact(self, table: str) -> bool:
        """Whether the table is certainly still as it was written. Raises BalancerFailed."""
        return self._generation_by_table.get(table) == generation()

    def assume(self, table: str) -> None:
        """Records the table as up to date at the ruleset's current generation. Raises BalancerFailed.

        Call it just before rewriting the table in `transact`.
        """
        self._generation_by_table[table] = generation()

    def verify[T](self, table: str, read: Callable[[], T]) -> T:
        """Returns the result of `read`. The table then counts as intact, until the caller finds otherwise."""
        before = generation()
        result = read()
        self._generation_by_table[table] = before
        return result

    def forget(self, table: str) -> None:
        self._generation_by_table.pop(table, None)

    def transact(self, table: str, change: Callable[[], int | None]) -> None:
        """Runs `change`. Intact tables still count as intact, unless another program wrote meanwhile.

        `change` returns the number of its own transactions, None for one.
        """
        before = generation()
        # A copy, since several threads work in the host's namespace.
        intact = [name for name, number in self._generation_by_table.copy().items() if number == before]
        self._generation_by_table.pop(table, None)
        after = before + (change() or 1)
        if generation() == after:
            self._generation_by_table.update(dict.fromkeys(intact, after))


class Nft:
    """Runs commands of the library in the calling thread's namespace; one thread at a time."""

    def __init__(self) -> None:
        """Loads libnftables. Raises FailedPrecondition if it is not installed."""
        self._library = _load()

    @functools.cached_property
    def generations(self) -> Generations:
        """The namespace's `Generations`, shared so that a write to one table does not invalidate others."""
        return _generations.setdefault(_OWN_NAMESPACE.stat().st_ino, Generations())

    def has_table(self, table: str) -> bool:
        """Whether a table such as "ip example" exists. Quicker than a listing. Raises BalancerFailed."""
        return _query(_table_request(table)) is not None

    def table(self, table: str) -> list[dict[str, Any]] | None:
        """Returns the table's listing with its elements; None if it does not exist."""
        return self.listed(f"list table {table}") if self.has_table(table) else None

    def run(self, commands: str) -> None:
        """Runs all commands as one transaction. When it raises BalancerFailed, none took effect."""
        _, error = self._execute(commands, flags=0)
        if error is not None:
            raise BalancerFailed(f"nftables refused a change: {error}")

    def rewrite(self, table: str, commands: str) -> int:
        """Writes a table, such as "ip example", in place of the present one.

        `commands` name the table in every line. A packet on its way during the change would find neither the
        old nor the new rules, so a copy of the new ones stands in. Returns the number of transactions. Raises
        BalancerFailed.
        """
        copy = _name_of_copy(table)
        # A killed process may have left the copy, whose rules would stay in force.
        if not any(map(self.has_table, (table, copy))):
            self.run(f"add table {table}\n{commands}")
            return 1
        self.run(_in_place(copy, commands.replace(f" {table} ", f" {copy} ")))
        try:
            self.run(_in_place(table, commands))
        finally:
            self.run(f"delete table {copy}")
        return 3

    def remove(self, table: str) -> None:
        """Removes the table, and the copy that a killed process may have left.

        Idempotent. Raises BalancerFailed.
        """
        self.run(
            "\n".join(f"add table {name}\ndelete table {name}" for name in (table, _name_of_copy(table)))
        )

    def listed(self, command: str, *, elements: bool = True) -> list[dict[str, Any]] | None:
        """The output of a `list ...` command; None if its object does not exist.

        Without `elements`, maps and sets are listed without their contents.
        """
        flags = _JSON_OUTPUT if elements else _JSON_OUTPUT | _TERSE_OUTPUT
        output, error = self._execute(command, flags=flags)
        if error is not None:
            if "No such file or directory" in error:
                return None
            raise BalancerFailed(f"nftables cannot be read: {error}")
        objects: list[dict[str, Any]] = json.loads(output)["nftables"]
        return objects

    def _execute(self, commands: str, *, flags: int) -> tuple[bytes, str | None]:
        """Runs the commands. Returns the output, and the error if they failed."""
        with nullcontext() if _has_priority.get() else _QUEUE_LOCK, _LIBRARY_LOCK:
            result = self._in_library(commands, flags) if _has_low_descriptors() else None
        output, error = result or _in_program(commands, flags)
        if error is None:
            return output, None
        return b"", " ".join(error.decode(errors="replace").split())[:_ERROR_TEXT_MAX]

    def _in_library(self, commands: str, flags: int) -> tuple[bytes, bytes | None]:
        """Runs the commands in this process.

        No context is kept: each holds 128 KiB, half a MiB of cache for each table, and a socket that keeps
        the network namespace alive. Every container would have two.
        """
        library = self._library
        context = ctypes.c_void_p(library.nft_ctx_new(0))
        try:
            library.nft_ctx_buffer_output(context)
            library.nft_ctx_buffer_error(context)
            library.nft_ctx_output_set_flags(context, flags)
            if library.nft_run_cmd_from_buffer(context, commands.encode()) == 0:
                return library.nft_ctx_get_output_buffer(context), None
            return b"", library.nft_ctx_get_error_buffer(context)
        finally:
            library.nft_ctx_free(context)


def _has_low_descriptors() -> bool:
    """Whether the library's socket is sure to get a number that select() takes.

    One system call. Listing /proc/self/fd would wait for the interpreter lock after every entry.
    """
    if 0 < resource.getrlimit(resource.RLIMIT_NOFILE)[0] <= FD_SETSIZE:
        return True
    return sum(events == select.POLLNVAL for _, events in _low_descriptors().poll(0)) > _FREE_DESCRIPTORS_MIN


@functools.cache
def _low_descriptors() -> select.poll:
    """Returns a poll object for all descriptor numbers below FD_SETSIZE, to count the free ones."""
    descriptors = select.poll()
    for number in range(FD_SETSIZE):
        descriptors.register(number, 0)
    return descriptors


def _in_program(commands: str, flags: int) -> tuple[bytes, bytes | None]:
    """Runs the commands with `nft`, which inherits the calling thread's namespace but no open files."""
    terse = ["--terse"] if flags & _TERSE_OUTPUT else []
    # With --json, it would expect JSON on its input too.
    words, text = (["--json", *terse, commands], "") if flags else (["--file", "-"], commands)
    try:
        done = subprocess.run(
            ["nft", *words],
            input=text.encode(),
            capture_output=True,
            check=False,
            timeout=_PROGRAM_TIMEOUT_SECONDS,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BalancerFailed(f"cannot run nft, of the package nftables: {error}") from error
    return done.stdout, done.stderr if done.returncode else None


def _name_of_copy(table: str) -> str:
    return f"{table}_copy"


def _in_place(table: str, commands: str) -> str:
    """Returns an nft script that recreates the table empty, and then runs `commands`."""
    return f"add table {table}\ndelete table {table}\nadd table {table}\n{commands}"


def why_no_ipv6() -> str:
    """Why nftables does not take a table for IPv6 services; empty if it does. Leaves nothing behind."""
    try:
        Nft().run(
            f"add table {_PROBE_TABLE}\n"
            f"add chain {_PROBE_TABLE} output {{ type nat hook output priority -100; policy accept; }}\n"
            f"delete table {_PROBE_TABLE}"
        )
    except FailedPrecondition as error:
        return str(error)
    return ""


@functools.cache
def _load() -> ctypes.CDLL:
    name = ctypes.util.find_library("nftables") or "libnftables.so.1"
    try:
        library = ctypes.CDLL(name)
    except OSError as error:
        raise FailedPrecondition(
            f"the nftables library is missing ({error}); install the package nftables"
        ) from error
    library.nft_ctx_new.restype = ctypes.c_void_p
    library.nft_ctx_free.argtypes = [ctypes.c_void_p]
    library.nft_ctx_get_output_buffer.restype = ctypes.c_char_p
    library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    library.nft_ctx_output_set_flags.argtypes = [ctypes.c_void_p, ctypes.c_uint]
    library.nft_run_cmd_from_buffer.argtypes = [ctypes.c_void_p, ctypes.c_char_p]
    return library
