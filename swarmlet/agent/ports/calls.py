"""Finds the services that a task calls by their names, and the ports at which it is refused.

Only the caller's namespace shows whether a connection went through a service address. Its TCP counters say
when there is anything new, so a task that opens no connections costs one read for each poll.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from swarmlet.agent.ports.sockets import TaskSockets
from swarmlet.api import pb
from swarmlet.network.netlink.listeners import Address
from swarmlet.rules.services.callers import CALLS_MAX

SCAN_SECONDS_MIN, SCAN_SECONDS_MAX = 0.5, 30.0
"""The interval between conntrack scans grows. Conntrack forgets a closed connection after two minutes."""
REFUSAL_SECONDS = 60.0
"""How long a call counts as refused after its last refusal."""

Services = Callable[[], Iterable[pb.ServiceEndpoints]]
"""Returns the services of the node's endpoint table."""
_Call = tuple[str, int]
"""The id of a service, and a port."""


class CallDiscovery:
    def __init__(
        self, sockets: TaskSockets, services: Services, reported: Iterable[pb.ServiceCall], now: float
    ) -> None:
        self._sockets = sockets
        self._services = services
        self._calls: set[_Call] = set()
        self._refused_at: dict[_Call, float] = {}
        for call in reported:
            self._calls.add((call.service_id, call.port))
            if call.is_refused:
                self._refused_at[call.service_id, call.port] = now
        self._opened = self._failed = 0
        self._failed_at: float | None = None
        self._scan_at = now
        self._scan_seconds = SCAN_SECONDS_MIN

    @property
    def findings(self) -> object:
        """A value that changes whenever `calls` does."""
        return frozenset(self._calls), frozenset(self._refused_at)

    def calls(self) -> list[pb.ServiceCall]:
        return [
            pb.ServiceCall(
                service_id=service_id, port=port, is_refused=(service_id, port) in self._refused_at
            )
            for service_id, port in sorted(self._calls)
        ]

    def is_due(self, now: float) -> bool:
        """Whether `poll` has work. Raises OSError."""
        if self._failed_at is not None or self._refused_at:
            return True
        opened, failed = self._sockets.connection_counts()
        return failed != self._failed or (opened != self._opened and now >= self._scan_at)

    async def poll(self, now: float) -> None:
        """Looks for new calls and refusals, if the task has opened connections. Raises OSError."""
        opened, failed = self._sockets.connection_counts()
        if failed != self._failed:
            self._failed, self._failed_at = failed, now
        if self._failed_at is not None:
            self._refused_at |= dict.fromkeys(self._add(await self._sockets.refused_addresses()), now)
            if now - self._failed_at >= REFUSAL_SECONDS:
                self._failed_at = None
                self._sockets.ignore_refusals()
        self._refused_at = {call: at for call, at in self._refused_at.items() if now - at < REFUSAL_SECONDS}
        # A restarted daemon has no table at first, and a pool of connections may never open another.
        if opened != self._opened and now >= self._scan_at and any(True for _ in self._services()):
            self._opened = opened
            self._add(await self._sockets.called_addresses())
            self._scan_at = now + self._scan_seconds
            self._scan_seconds = min(1.5 * self._scan_seconds, SCAN_SECONDS_MAX)

    def _add(self, addresses: set[Address]) -> set[_Call]:
        """Remembers and returns the calls to those addresses that are a service's, as far as they fit."""
        if not addresses:
            return set()
        owners = {host: service.service_id for service in self._services() for host in _addresses_of(service)}
        found = {(owners[host], port) for host, port in addresses if host in owners}
        if len(self._calls | found) > CALLS_MAX:
            existing = set(owners.values())
            self._calls = {call for call in self._calls if call[0] in existing}
        self._calls.update(sorted(found - self._calls)[: CALLS_MAX - len(self._calls)])
        return found & self._calls


def _addresses_of(service: pb.ServiceEndpoints) -> Iterator[str]:
    """Yields the IP addresses to which the service's name resolves."""
    texts = [text for network in service.networks for text in (network.virtual_ip, network.virtual_ip6)]
    if service.mode == pb.ENDPOINT_MODE_DNSRR:
        texts = [
            text for task in service.endpoints for network in task.networks for text in network.addresses
        ]
    return (text.partition("/")[0] for text in texts if text)
