"""Finds the sockets that programs of this host have at a port, and names those programs.

Everything blocks, and by default looks into the network namespace of the calling thread.
"""

import os
import re
import struct
import subprocess
from collections.abc import Collection, Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Final, NamedTuple

UNKNOWN_PROGRAM: Final = "another program"
OWN_TABLES: Final = Path("/proc/thread-self/net")

_WAITING_STATES: Final = {"tcp": "0A", "udp": "07"}
"""LISTEN, and the state of a UDP socket that is not connected."""
_ENGINE: Final = ("docker-proxy", "dockerd", "docker.service")
_SS_TIMEOUT_SECONDS: Final = 5.0


class PortSocket(NamedTuple):
    protocol: str
    """tcp or udp."""
    number: int
    address: IPv4Address | IPv6Address
    inode: int
    is_listener: bool
    """Whether it waits for clients. Else it is one connection, perhaps a closed one in TIME_WAIT."""

    def overlaps(self, address: str) -> bool:
        """Whether it may get IPv4 clients of this address. "0.0.0.0" stands for all addresses."""
        bound_address = self.address
        if isinstance(bound_address, IPv6Address) and not bound_address.is_unspecified:
            if bound_address.ipv4_mapped is None:
                return False
            bound_address = bound_address.ipv4_mapped
        return bound_address.is_unspecified or address in ("0.0.0.0", str(bound_address))


def sockets_at(ports: Collection[tuple[str, int]], tables: Path = OWN_TABLES) -> list[PortSocket]:
    """Returns the sockets that have one of these protocols and numbers, those of IPv4 first.

    The kernel does not list a TCP socket that is only bound.
    """
    port_sockets = []
    for protocol in {protocol for protocol, _ in ports} & _WAITING_STATES.keys():
        for local, state, inode in (*_rows(tables / protocol), *_rows(tables / f"{protocol}6")):
            address, _, digits = local.partition(":")
            number = int(digits, 16)
            if (protocol, number) in ports:
                is_listener = state == _WAITING_STATES[protocol]
                port_sockets.append(
                    PortSocket(protocol, number, parse_address(address), int(inode), is_listener)
                )
    return port_sockets


def own_inodes() -> set[int]:
    """Returns the inodes of this process's sockets."""
    inodes = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if match := re.fullmatch(r"socket:\[(\d+)\]", os.fspath(descriptor.readlink())):
                inodes.add(int(match[1]))
    return inodes


def program_of(listener: PortSocket) -> str:
    """Names the program that has the socket, for a message.

    The daemon may not look into the processes of others unless it has CAP_SYS_PTRACE, and its service has
    not. `ss` then still reports the socket's control group, which is named after the program's unit.
    """
    command = ["ss", "-Hlnpe", f"--{listener.protocol}", f"sport = :{listener.number}"]
    try:
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_SS_TIMEOUT_SECONDS,
            check=False,
        )
    except OSError, subprocess.TimeoutExpired:
        return UNKNOWN_PROGRAM
    line = next((line for line in done.stdout.splitlines() if f" ino:{listener.inode} " in line), "")
    match = re.search(r'users:\(\("([^"]+)"', line) or re.search(r"cgroup:\S*/([^/\s]+)", line)
    if match is None:
        return UNKNOWN_PROGRAM
    if match[1] in _ENGINE:
        return f'the Docker Engine (see "docker ps --filter publish={listener.number}/{listener.protocol}")'
    return "systemd" if match[1] == "init.scope" else match[1]


def _rows(table: Path) -> Iterator[tuple[str, str, str]]:
    """Yields each socket's local address, state and inode. A kernel without IPv6 has no tables for it."""
    with suppress(FileNotFoundError), table.open() as lines:
        next(lines, "")
        for fields in map(str.split, lines):
            yield fields[1], fields[3], fields[9]


def parse_address(digits: str) -> IPv4Address | IPv6Address:
    """Parses an address of the kernel's tables: words of 32 bits in the machine's byte order."""
    words = [int(digits[start : start + 8], 16) for start in range(0, len(digits), 8)]
    packed = struct.pack(f"={len(words)}I", *words)
    return IPv4Address(packed) if len(words) == 1 else IPv6Address(packed)
