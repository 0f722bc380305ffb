"""The ACME authority and the DNS of a simulated world, with a record of what was asked when."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cached_property

from swarmlet.manager.certificates.outside import NameCheck, OrderError, OrderRejected, Outside, Progress
from tests.certificates import a_leaf, an_authority

DIRECTORY = "https://acme-v02.api.letsencrypt.org/directory"
TRAVEL_SECONDS = 0.1


@dataclass
class Order:
    name: str
    at: float
    steps: int = 0
    chain_pem: bytes = b""


class Authority:
    """Is its own `outside.Session`."""

    def __init__(self, epoch: datetime) -> None:
        self._epoch = epoch
        self.checks: dict[str, NameCheck] = {}
        """What the leader finds; names that are missing reach the swarm."""
        self.unverifiable: set[str] = set()
        """Names whose challenges fail."""
        self.error: OrderError | None = None
        """Of every connection."""
        self.limits: dict[str, OrderError] = {}
        """Errors of new orders, by name."""
        self.renew_at: float | None = None
        self.orders: list[Order] = []
        self.connections: list[float] = []

    def outside(self) -> Outside:
        return Outside(DIRECTORY, self._connect, self._check_name, _in_thread)

    def now(self) -> datetime:
        return self._epoch + timedelta(seconds=_time())

    def find_order(self, name):
        unfinished = (n for n, order in enumerate(self.orders) if order.name == name and order.steps == 0)
        return str(next(unfinished, ""))

    def new_order(self, name, key_pem):
        if name in self.limits:
            raise self.limits[name]
        self.orders.append(Order(name, _time()))
        return str(len(self.orders) - 1)

    def advance(self, url, name, key_pem):
        order = self.orders[int(url)]
        order.steps += 1
        if order.steps > 1 and name in self.unverifiable:
            raise OrderRejected("could not verify the name")
        if order.steps == 2:
            order.chain_pem = a_leaf(name, issuer=self._root, key=key_pem, start=self.now()).pem
        return Progress(order.chain_pem if order.steps > 2 else b"", 0.5)

    def renewal_time(self, chain_pem):
        renew_at, self.renew_at = self.renew_at, None
        return renew_at, self.now().timestamp() + 6 * 3600

    @cached_property
    def _root(self):
        return an_authority()

    def _connect(self, settings, account_key_pem):
        self.connections.append(_time())
        if self.error is not None:
            raise self.error
        return self

    async def _check_name(self, name, thumbprint, resolver, node_addresses):
        await asyncio.sleep(TRAVEL_SECONDS)
        return self.checks.get(name, NameCheck())


async def _in_thread(work, /, *arguments):
    """The caller may die before the request arrives, or before the response does."""
    await asyncio.sleep(TRAVEL_SECONDS)
    result = work(*arguments)
    await asyncio.sleep(TRAVEL_SECONDS)
    return result


def _time() -> float:
    return asyncio.get_running_loop().time()
