"""When a container on a node with IPVS gets rules for what it forwards. `balancing` has what they do."""

import asyncio
from contextlib import closing
from unittest.mock import Mock

import pytest

from swarmlet.network.balancer.forwarded import InterfaceWatch, WithForwarded
from swarmlet.network.balancer.nftables import FORWARDED_TABLE
from swarmlet.network.netfilter.libnftables import Nft
from tests.network.balancing import PORT, VIP, Bench
from tests.network.namespace_hosts import RESPONSE_TIMEOUT_SECONDS, can_make_namespaces, segment

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]


async def test_a_container_gets_no_forwarding_rules_until_it_creates_an_interface() -> None:
    with segment("caller", "one") as made:
        bench = Bench(made, lambda: WithForwarded(Mock(sync=lambda *_, **__: 0)))
        bench.serve("one")
        bench.sync(bench.service("one"))
        assert bench.caller.run(lambda: Nft().listed(f"list table ip {FORWARDED_TABLE}")) is None
        noticed = asyncio.Event()

        with closing(bench.balancer), closing(bench.caller.run(InterfaceWatch)) as watch:
            watch.start(noticed.set)
            with bench.tunnel() as client:
                await asyncio.wait_for(noticed.wait(), RESPONSE_TIMEOUT_SECONDS)
                bench.sync(bench.service("one"))

                assert client.send_request(VIP, PORT)[0] == "one"
