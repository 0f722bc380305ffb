"""Finds the services that a task calls by their names, and the ports at which it is refused.

Only the caller's namespace shows whether a connection went through a service address. Its TCP counters say
when there is anything new, so a task that opens no connections costs one read for each poll. A call is
forgotten once neither conntrack nor an open connection shows it.
"""

from collections.abc import Callable, Iterable, Iterator

from swarmlet.agent.ports.sockets import TaskSockets
from swarmlet.api import pb
from swarmlet.network.netlink.listeners import Address
from swarmlet.rules.services.callers import CALLS_MAX

SCAN_SECONDS_MIN, SCAN_SECONDS_MAX = 0.5, 30.0
"""The interval between conntrack scans grows. Conntrack forgets a closed connection after two minutes."""
IDLE_SCAN_SECONDS = 120.0
"""The interval between scans of a task that has calls, and opens no connections."""
UNSEEN_SECONDS = 60.0
"""How long a call is kept after it was last seen. One scan may miss it, since that reads a sample."""
REFUSAL_SECONDS = 60.0
"""How long a call counts as refused after its last refusal."""

type Services = Callable[[], Iterable[pb.ServiceEndpoints]]
"""Returns the services of the node's endpoint table."""
type _Call = tuple[str, int]
"""The id of a service, and a port."""


class CallDiscovery:
    def __init__(
        self, sockets: TaskSockets, services: Services, reported: Iterable[pb.ServiceCall], now: float
    ) -> None:
        self._sockets = sockets
        self._services = services
        self._seen_at: dict[_Call, float] = {}
        self._refused_at: dict[_Call, float] = {}
        for call in reported:
            self._seen_at[call.service_id, call.port] = now
            if call.is_refused:
                self._refused_at[call.service_id, call.port] = now
        self._opened = self._failed = 0
        self._failed_at: float | None = None
        self._scan_at = self._scanned_at = now
        self._scan_seconds = SCAN_SECONDS_MIN

    @property
    def findings(self) -> object:
        """A comparable value that changes whenever the task's observed calls to services change."""
        return frozenset(self._seen_at), frozenset(self._refused_at)

    def calls(self) -> list[pb.ServiceCall]:
        return [
            pb.ServiceCall(
                service_id=service_id, port=port, is_refused=(service_id, port) in self._refused_at
            )
            for service_id, port in sorted(self._seen_at)
        ]

    def is_due(self, now: float) -> bool:
        """Whether the task's calls need to be polled again. Raises OSError."""
        if self._failed_at is not None or self._refused_at:
            return True
        opened, failed = self._sockets.connection_counts()
        return failed != self._failed or self._is_scan_due(opened, now)

    async def poll(self, now: float) -> None:
        """Looks for new calls and refusals, and forgets the calls that have ended. Raises OSError."""
        opened, failed = self._sockets.connection_counts()
        if failed != self._failed:
            self._failed, self._failed_at = failed, now
        if self._failed_at is not None:
            self._refused_at |= dict.fromkeys(self._add(await self._sockets.refused_addresses(), now), now)
            if now - self._failed_at >= REFUSAL_SECONDS:
                self._failed_at = None
                self._sockets.ignore_refusals()
        self._refused_at = {call: at for call, at in self._refused_at.items() if now - at < REFUSAL_SECONDS}
        # A restarted daemon has no table at first, and a pool of connections may never open another.
        if self._is_scan_due(opened, now) and any(True for _ in self._services()):
            self._opened, self._scanned_at = opened, now
            await self._scan(now)
            self._scan_at = now + self._scan_seconds
            self._scan_seconds = min(1.5 * self._scan_seconds, SCAN_SECONDS_MAX)

    def _is_scan_due(self, opened: int, now: float) -> bool:
        if opened != self._opened:
            return now >= self._scan_at
        return bool(self._seen_at) and now - self._scanned_at >= IDLE_SCAN_SECONDS

    async def _scan(self, now: float) -> None:
        self._add(await self._sockets.called_addresses(), now)
        if unseen := {call for call, at in self._seen_at.items() if now - at >= UNSEEN_SECONDS}:
            unseen -= self._add(await self._sockets.connected_addresses(), now)
            self._seen_at = {call: at for call, at in self._seen_at.items() if call not in unseen}

    def _add(self, addresses: set[Address], now: float) -> set[_Call]:
        """Remembers and returns the calls to those addresses that are a service's, as far as they fit."""
        if not addresses:
            return set()
        owners = {host: service.service_id for service in self._services() for host in _addresses_of(service)}
        calls = {(owners[host], port) for host, port in addresses if host in owners}
        if len(calls.union(self._seen_at)) > CALLS_MAX:
            existing = set(owners.values())
            self._seen_at = {call: at for call, at in self._seen_at.items() if call[0] in existing}
        calls -= set(sorted(calls.difference(self._seen_at))[CALLS_MAX - len(self._seen_at) :])
        self._seen_at |= dict.fromkeys(calls, now)
        return calls


def _addresses_of(service: pb.ServiceEndpoints) -> Iterator[str]:
    """Yields the IP addresses to which the service's name resolves."""
    texts = [text for network in service.networks for text in (network.virtual_ip, network.virtual_ip6)]
    if service.mode == pb.ENDPOINT_MODE_DNSRR:
        texts = [
            text for task in service.endpoints for network in task.networks for text in network.addresses
        ]
    return (text.partition("/")[0] for text in texts if text)
