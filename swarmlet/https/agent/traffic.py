"""The requests of each route, read from Traefik's metrics."""

import re
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from itertools import pairwise
from typing import Final, NamedTuple

from swarmlet.agent.extensions import Totals
from swarmlet.https.agent.options import traefik_name
from swarmlet.https.router.traffic import RESPONSE_SECONDS
from swarmlet.network.table import EndpointTable
from swarmlet.rules.routes.spec import route_name
from swarmlet.util.histogram import Histogram

_SAMPLE: Final = re.compile(
    r'^traefik_router_request_duration_seconds_(?P<part>bucket|sum|count)\{code="(?P<code>\d+)",'
    r'method="\w*",protocol="(?P<protocol>\w*)",router="(?P<name>[^":@]*)[^"]*",service="[^"]*"'
    r'(?:,le="(?P<bound>[^"]+)")?\} (?P<value>\S+)$'
)
_STREAMS: Final = ("websocket", "sse")
"""Streaming protocols. Their requests last as long as a visit, so they do not count as response times."""


class RouteKey(NamedTuple):
    service_id: str
    service_name: str
    route: str


@dataclass
class RouteTraffic:
    """Totals since the router has started."""

    requests: Counter[int] = field(default_factory=Counter)
    """By status code."""
    response_seconds: Histogram = field(default_factory=lambda: Histogram(RESPONSE_SECONDS))

    @property
    def errors(self) -> int:
        """The number of responses with a 5xx status."""
        return sum(count for code, count in self.requests.items() if code >= HTTPStatus.INTERNAL_SERVER_ERROR)


class TrafficMeter:
    """Turns the routes' cumulative counters into each service's traffic since the last measurement."""

    def __init__(self) -> None:
        self._before: dict[str, Totals] | None = None

    def measure(self, traffic: Mapping[RouteKey, RouteTraffic] | None) -> dict[str, Totals]:
        """Returns each service's traffic since the last call, by service id.

        `traffic` is None if the router did not respond.
        """
        if traffic is None:
            return {}
        before, self._before = self._before, {key.route: _totals(counts) for key, counts in traffic.items()}
        # The first measurement is only a baseline: an adopted router has already counted earlier requests.
        if before is None:
            return {}
        increases: dict[str, Totals] = {}
        for key in traffic:
            now, earlier = self._before[key.route], before.get(key.route, Totals())
            if now.requests < earlier.requests:
                earlier = Totals()
            if now.requests > earlier.requests:
                columns = zip(increases.get(key.service_id, Totals()), now, earlier, strict=True)
                increases[key.service_id] = Totals(
                    *(total + max(0, new - old) for total, new, old in columns)
                )
        return increases


def route_traffic(metrics: str, table: EndpointTable) -> dict[RouteKey, RouteTraffic]:
    """Returns the traffic of every route of the table. Blocking: the text may have megabytes."""
    keys = {
        traefik_name(route): RouteKey(service.service_id, service.service_name, route_name(route))
        for service in table.services
        for route in service.routes
    }
    traffic_by_name = {name: RouteTraffic() for name in keys}
    cumulative: defaultdict[str, Counter[float]] = defaultdict(Counter)
    for sample in map(_SAMPLE.match, metrics.splitlines()):
        if sample is None or (traffic := traffic_by_name.get(sample["name"])) is None:
            continue
        value = float(sample["value"])
        if sample["part"] == "count":
            traffic.requests[int(sample["code"])] += int(value)
        elif sample["protocol"] in _STREAMS:
            continue
        elif sample["part"] == "sum":
            traffic.response_seconds.sum += value
        else:
            cumulative[sample["name"]][float(sample["bound"])] += int(value)
    for name, buckets in cumulative.items():
        counts = [0, *(buckets[bound] for bound in (*RESPONSE_SECONDS, float("inf")))]
        traffic_by_name[name].response_seconds.counts = [high - low for low, high in pairwise(counts)]
    return {keys[name]: traffic for name, traffic in traffic_by_name.items()}


def _totals(traffic: RouteTraffic) -> Totals:
    """Returns a route's numbers of requests and 5xx responses, and the count and sum of response times."""
    times = traffic.response_seconds
    return Totals(traffic.requests.total(), traffic.errors, times.count, times.sum)
