"""The agent's part in a router's metrics, access log and hooks, and in routes that move."""

import asyncio
import json
from copy import deepcopy

import pytest

from swarmlet.agent.extensions import Totals
from swarmlet.api.errors import NotFound, NotLeader, ResourceExhausted, Unavailable
from swarmlet.https.agent.access_log import redacted
from swarmlet.https.agent.config import traefik_config
from swarmlet.https.agent.hooks import UNKNOWN_PER_SECOND_MAX, HookRelay
from swarmlet.https.agent.options import traefik_name
from swarmlet.https.agent.traffic import TrafficMeter, route_traffic
from tests.unit.https.agent.router_metrics import metrics
from tests.unit.network.endpoints import make_table
from tests.unit.network.reachability import HERE, a_table


def test_route_metrics_sum_all_routers_and_exclude_websockets_from_response_times():
    text = metrics(10**6).replace("1000000", "1e+06") + metrics(2, code=502, router="shop.test:http@file")
    text += metrics(1, protocol="websocket") + metrics(7, router="http:redirect@file")

    (traffic,) = route_traffic(text, a_table(ingress=True)).values()

    assert (traffic.requests, traffic.errors) == ({200: 1_000_001, 502: 2}, 2)
    assert (traffic.response_seconds.count, traffic.response_seconds.sum) == (1_000_002, 2_000_004)


def test_requests_to_a_wildcard_route_are_counted():
    table = a_table(ingress=True)
    table.services[0].routes[0].host = "*.shop.test"
    (route,) = table.services[0].routes

    found = route_traffic(metrics(3, router=f"{traefik_name(route)}@file"), table)

    assert {key.route: traffic.requests.total() for key, traffic in found.items()} == {"*.shop.test": 3}


def test_the_meter_reports_deltas_across_missed_scrapes_and_counter_resets():
    meter, table = TrafficMeter(), a_table(ingress=True)

    found = [meter.measure(count and route_traffic(metrics(count), table)) for count in (50, None, 53, 1)]

    assert [list(each.values()) for each in found] == [[], [], [Totals(3, 0, 3, 6)], [Totals(1, 0, 1, 2)]]


@pytest.mark.parametrize("other_id", ["0", "z"])
def test_of_two_services_with_the_same_route_the_one_with_tasks_serves_it(other_id):
    (service,) = a_table(ingress=True).services
    other = deepcopy(service)
    other.service_id = other_id
    del other.endpoints[:]

    config = json.loads(traefik_config(make_table(service, other, ingress=True), {}, "").text)

    assert {"url": f"http://{HERE}:8000"} in config["http"]["services"]["shop.test"]["loadBalancer"][
        "servers"
    ]


def test_credentials_in_a_query_are_hidden():
    line = b'"GET /a?Password=a"b&page=2&api_key=k&code=7&zipcode=1 HTTP/1.1" 200'

    assert (
        redacted(line)
        == b'"GET /a?Password=REDACTED&page=2&api_key=REDACTED&code=REDACTED&zipcode=1 HTTP/1.1" 200'
    )


async def test_unknown_webhook_tokens_are_rate_limited_without_blocking_a_known_one():
    sent = []

    async def send(call):
        sent.append(call.digest)
        if call.digest != b"right":
            raise NotFound("no such hook")

    relay = HookRelay(send)
    await relay.call(b"right", True)

    errors = await asyncio.gather(*(relay.call(b"%d" % n, True) for n in range(50)), return_exceptions=True)
    await relay.call(b"right", True)

    assert {type(error) for error in errors} == {NotFound, ResourceExhausted}
    assert (len(sent), sent[-1]) == (UNKNOWN_PER_SECOND_MAX + 1, b"right")


async def test_a_webhook_response_reveals_no_swarm_address():
    async def send(_):
        raise NotLeader("10.0.0.1:2377")

    with pytest.raises(Unavailable, match="try again later"):
        await HookRelay(send).call(b"right", True)


async def test_a_rate_limited_webhook_caller_is_notified():
    async def send(_):
        raise ResourceExhausted("too many calls")

    with pytest.raises(ResourceExhausted):
        await HookRelay(send).call(b"right", True)
