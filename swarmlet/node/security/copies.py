"""Detects that a manager's server is a copy (a clone) of another node's, and records that in a file.

A copy stays out of the swarm also when the original is off, since its data is old. It learns what it is from
the leader (`manager.dispatcher.copies`), or as a manager before it takes part: it may be its own leader.
"""

import asyncio
from contextlib import suppress
from pathlib import Path

from swarmlet.api.errors import AlreadyExists
from swarmlet.network.proxy.port_probes import is_here
from swarmlet.rules.nodes.copies import REMEDY
from swarmlet.transport.addresses import host_of
from swarmlet.transport.dialer import Dialer
from swarmlet.util.files import make_directory, replace_file

ANSWER_SECONDS = 5.0


class OriginalAnswers(AlreadyExists):
    """This server is a copy of a manager that is still running at `address`."""

    def __init__(self, address: str) -> None:
        super().__init__(f"this server is a copy of the manager at {host_of(address)}")
        self.address = address


async def answers_at(dial: Dialer, node_id: str, address: str, seconds: float) -> bool:
    """Whether a manager with this node's certificate listens at the address."""
    try:
        async with asyncio.timeout(seconds):
            transport = await dial(node_id, address, asyncio.Protocol)
    except OSError, TimeoutError:
        return False
    transport.close()
    return True


async def check_original(dial: Dialer, node_id: str, *, logged: str, advertised: str) -> None:
    """Raises OriginalAnswers if this manager already runs at the address in its log.

    Call it before this manager listens.
    """
    is_in_place = not logged or (logged == advertised and is_here(host_of(logged)))
    if not is_in_place and await answers_at(dial, node_id, logged, ANSWER_SECONDS):
        raise OriginalAnswers(logged)


class CopyMark:
    """The file that marks this server as a copy of another node's. Its calls block briefly."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.reason = ""
        """Empty unless this server is a copy."""
        self.managers: list[str] = []
        """The original's address, if it is a manager: the copy's own list names the copy instead."""
        with suppress(FileNotFoundError):
            reason, *self.managers = path.read_text(errors="replace").split("\n")
            self.reason = reason or "this server is a copy"

    def set(self, error: AlreadyExists) -> None:
        """Marks this server as a copy, and saves the error's message as the reason. Raises OSError."""
        self.reason = " ".join(error.message.split())
        self.managers = [error.address] if isinstance(error, OriginalAnswers) else []
        make_directory(self._path.parent, 0o700)
        replace_file(self._path, ["\n".join([self.reason, *self.managers]).encode()])

    @property
    def advice(self) -> str:
        """The message that tells the user why this copy is refused, and how to fix that."""
        return (
            f"{self.reason}, and runs none of its tasks. {REMEDY}. If this one is to be that node, switch "
            f"the other one off, remove {self._path}, and restart the daemon"
        )
