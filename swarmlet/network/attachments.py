"""Which containers of this node are on which cluster network, remembered across restarts of the daemon.

The engine reports this once, through the plugin, and never again while a container runs. Everything is in one
file, which is replaced atomically at every change.
"""

import asyncio
import json
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from functools import cached_property
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface
from pathlib import Path
from typing import Any

import structlog

from swarmlet.util.coalescer import Coalescer
from swarmlet.util.files import replace_file
from swarmlet.util.task_set import run_to_completion

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class Endpoint:
    """A container's endpoint on a cluster network, as the engine requested it."""

    endpoint: str
    """The engine's id."""
    network_id: str
    address: str
    """With prefix length."""
    sandbox: str = ""
    """The container's network namespace; empty until the engine has plugged it in."""
    asks_others: bool = True
    """Whether the node's resolver also answers for names outside of the cluster."""
    is_guest: bool = False
    """Whether the container does not belong to a task."""
    address6: str = ""
    """With prefix length; empty on a network without IPv6."""
    service_id: str = ""
    """Of a task on the ingress network; empty if an earlier version started the task."""

    @cached_property
    def interface(self) -> IPv4Interface:
        return IPv4Interface(self.address)

    @cached_property
    def ip(self) -> IPv4Address:
        return self.interface.ip

    @cached_property
    def record(self) -> dict[str, object]:
        """Returns the endpoint's JSON record. It omits the service: older versions refuse unknown keys."""
        return {key: value for key, value in asdict(self).items() if key != "service_id"}

    @property
    def ip6(self) -> IPv6Address | None:
        return IPv6Interface(self.address6).ip if self.address6 else None


class Attachments:
    """The persistent records of this node's endpoints and of the engine's networks.

    Use it from one event loop. The file is written in a thread, one write at a time.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._networks: dict[str, str] = {}
        self._with_ipam: set[str] = set()
        """The engine's networks that have our IPAM driver."""
        self._joined: dict[str, Endpoint] = {}
        self._save = Coalescer(self._write).run

    def load(self) -> None:
        """Loads the records.

        Blocking. If the file cannot be read, logs this and starts without any records.
        """
        try:
            raw: Any = json.loads(self._path.read_text())
            networks = {str(key): str(value) for key, value in raw["networks"].items()}
            with_ipam = set(raw.get("with_ipam", ()))
            services = raw.get("services", {})
            joined = [
                Endpoint(**{"service_id": services.get(record["endpoint"], ""), **record})
                for record in raw["joined"]
            ]
            for endpoint in joined:
                IPv4Interface(endpoint.address)
                if endpoint.address6:
                    IPv6Interface(endpoint.address6)
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            log.error(
                "cannot read the record of attached containers, starting with an empty one",
                path=str(self._path),
                error=str(error),
            )
            return
        self._networks, self._with_ipam = networks, with_ipam
        self._joined = {endpoint.endpoint: endpoint for endpoint in joined}

    def network_of(self, engine_network: str) -> str | None:
        """The cluster network that a network of the engine stands for."""
        return self._networks.get(engine_network)

    def has_ipam(self, network_id: str) -> bool:
        """Whether the engine gets this network's addresses from our IPAM driver, instead of its own."""
        return any(self._networks.get(engine_network) == network_id for engine_network in self._with_ipam)

    @property
    def needs_ipam(self) -> bool:
        """Whether any of the engine's networks uses our IPAM driver."""
        return bool(self._with_ipam)

    def get(self, endpoint: str) -> Endpoint | None:
        return self._joined.get(endpoint)

    def all(self) -> list[Endpoint]:
        return list(self._joined.values())

    def addresses(self) -> dict[str, set[IPv4Address]]:
        """Returns the IPv4 addresses of this node's endpoints, by network."""
        addresses_by_network: dict[str, set[IPv4Address]] = defaultdict(set)
        for endpoint in self._joined.values():
            addresses_by_network[endpoint.network_id].add(endpoint.ip)
        return addresses_by_network

    async def add_network(self, engine_network: str, network_id: str, *, has_ipam: bool = False) -> None:
        self._networks[engine_network] = network_id
        if has_ipam:
            self._with_ipam.add(engine_network)
        await self._save()

    async def remove_network(self, engine_network: str) -> None:
        self._with_ipam.discard(engine_network)
        if self._networks.pop(engine_network, None) is not None:
            await self._save()

    async def put(self, joined: Endpoint) -> None:
        """Adds or replaces the endpoint's record, and saves the file."""
        self._joined[joined.endpoint] = joined
        await self._save()

    async def remove(self, endpoints: Iterable[str]) -> None:
        for endpoint in endpoints:
            self._joined.pop(endpoint, None)
        await self._save()

    async def _write(self) -> None:
        """Writes the records to their file. Raises OSError."""
        endpoints = self._joined.values()
        content = {
            "networks": self._networks,
            "joined": [endpoint.record for endpoint in endpoints],
            "services": {endpoint.endpoint: endpoint.service_id for endpoint in endpoints},
            "with_ipam": sorted(self._with_ipam),
        }
        await run_to_completion(asyncio.to_thread(replace_file, self._path, [json.dumps(content).encode()]))
