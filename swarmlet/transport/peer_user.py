"""The user at the other end of a Unix socket, as the kernel reports it: a client cannot choose it."""

import asyncio
import pwd
import socket
import struct

_CREDENTIALS = struct.Struct("iII")
"""`struct ucred`: process, user and group."""


def peer_uid(transport: asyncio.BaseTransport | None) -> int | None:
    """Returns the peer's uid; None if the connection has ended, or is not of a Unix socket."""
    credentials = _credentials(transport)
    return None if credentials is None else credentials[1]


def peer_pid(transport: asyncio.BaseTransport | None) -> int | None:
    """Returns the peer's pid, or None like `peer_uid`; 0 for a process outside of this pid namespace."""
    credentials = _credentials(transport)
    return None if credentials is None else credentials[0]


def _credentials(transport: asyncio.BaseTransport | None) -> tuple[int, ...] | None:
    """Returns the peer's pid, uid and gid; None unless this is an open Unix socket."""
    connection = None if transport is None else transport.get_extra_info("socket")
    if connection is None or connection.family != socket.AF_UNIX:
        return None
    try:
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    except OSError:
        return None
    return _CREDENTIALS.unpack(credentials)


async def user_name(uid: int | None) -> str:
    """Returns `name_of` a peer's user, without blocking."""
    if uid is None:
        return "unknown"
    if uid == 0:
        return "root"
    # A directory service may be slow.
    return await asyncio.to_thread(name_of, uid)


def name_of(uid: int) -> str:
    """Returns the user's name, or the number for a user without a name on this host."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
