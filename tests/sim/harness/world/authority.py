"""The ACME authority and the DNS of a simulated world, with a record of what was asked when."""

import asyncio
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cached_property

from swarmlet.https.certificates.outside import (
    NameCheck,
    NameServer,
    OrderError,
    OrderRejected,
    Outside,
    Progress,
    ProviderError,
)
from tests.certificates import a_leaf, an_authority

DIRECTORY = "https://acme-v02.api.letsencrypt.org/directory"
TRAVEL_SECONDS = 0.1


@dataclass
class Order:
    name: str
    at: float
    steps: int = 0
    chain_pem: bytes = b""
    by_dns: bool = False
    lacks_record: bool = False


class Dns:
    """A fake `outside.DnsProvider` with propagation delays."""

    def __init__(self) -> None:
        self.token = "right"
        self.propagation_seconds = 10.0
        self.lag_seconds = 0.0
        """The extra propagation delay of the name servers that the authority queries."""
        self.has_one_value = False
        """For all names, as DuckDNS has."""
        self.records: dict[tuple[str, str], float] = {}
        """When each was created, by name and value."""

    def serves(self, key, lag_seconds=0.0):
        return key in self.records and _time() >= self.records[key] + self.propagation_seconds + lag_seconds

    async def create(self, record, options, resolver):
        self._authenticate(options)
        if self.has_one_value:
            self.records.clear()
        await _in_thread(self.records.setdefault, (record.name, record.value), _time())
        return [NameServer("192.0.2.53", 53)]

    async def delete(self, record, options, resolver):
        self._authenticate(options)
        if self.has_one_value:
            self.records.clear()
        await _in_thread(self.records.pop, (record.name, record.value), None)

    async def is_served(self, record, server):
        return await _in_thread(self.serves, (record.name, record.value))

    def _authenticate(self, options):
        if options != {"auth_token": self.token}:
            raise ProviderError("wrong token", is_sent=False)


class Authority:
    """A fake ACME authority, which also implements `outside.Session`."""

    def __init__(self, epoch: datetime) -> None:
        self._epoch = epoch
        self.checks: dict[str, NameCheck] = {}
        """What the leader finds; names that are missing reach the swarm."""
        self.unverifiable: set[str] = set()
        """Names whose HTTP challenges fail."""
        self.error: OrderError | None = None
        """If set, every connection raises it."""
        self.limits: dict[str, OrderError] = {}
        """Errors of new orders, by name."""
        self.renew_at: float | None = None
        self.dns = Dns()
        self.orders: list[Order] = []
        self.connections: list[float] = []

    def outside(self) -> Outside:
        return Outside(DIRECTORY, self._connect, self._check_name, _in_thread, self.dns)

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

    def dns_value(self, url):
        return "" if self.orders[int(url)].steps else f"value-{url}"

    def advance(self, url, name, key_pem, by_dns):
        order = self.orders[int(url)]
        order.steps += 1
        if order.steps == 1:
            order.by_dns = by_dns
        if order.steps == 2 and order.by_dns:
            record = (f"_acme-challenge.{name.removeprefix('*.')}", f"value-{url}")
            order.lacks_record = not self.dns.serves(record, self.dns.lag_seconds)
        fails_http = name in self.unverifiable or name.startswith("*.")
        if order.steps > 1 and (order.lacks_record if order.by_dns else fails_http):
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

    def _connect(self, settings, account_key_pem, binding_key):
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
