"""Gives each task of the process runtime a loopback address of its own."""

import hashlib
from ipaddress import IPv4Network
from pathlib import Path

from swarmlet.runtime.base import TaskFailed

_ADDRESSES = IPv4Network("127.64.0.0/10")
_ADDRESSES_TRIED = 1000


def claimed_address(claims: Path, owner: str, task_id: str) -> str:
    """A loopback address for the task alone; the same one for as long as its claim is in the directory.

    Owners on one machine are kept apart by hashing. A rare collision fails one task, whose replacement
    then gets another address. Raises TaskFailed if all that are tried are taken.
    """
    claims.mkdir(mode=0o700, parents=True, exist_ok=True)
    start = int.from_bytes(hashlib.sha256(f"{owner}\0{task_id}".encode()).digest()[:8], "big")
    usable = _ADDRESSES.num_addresses - 2
    for attempt in range(min(_ADDRESSES_TRIED, usable)):
        claim = claims / str(_ADDRESSES[1 + (start + attempt) % usable])
        try:
            with claim.open("x") as file:
                file.write(task_id)
        except FileExistsError:
            if claim.read_text() != task_id:
                continue
        return claim.name
    raise TaskFailed(f"no free loopback address in {_ADDRESSES} after {_ADDRESSES_TRIED} attempts")
