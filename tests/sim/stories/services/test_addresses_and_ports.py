"""Virtual IPs of services that are created again or meet a full network, and ports that are refused."""

import asyncio
import json
from contextlib import asynccontextmanager

from tests.sim.harness.operators.member_operator import operating
from tests.sim.harness.story import story

CREATE = "service create --no-resolve-image --replicas 0"


@asynccontextmanager
async def swarm(_name, directory):
    async with operating(directory, workers=1) as operator:
        yield operator


async def output(operator, line):
    result = await operator.run(line)
    assert result.status == 0, result.stderr
    return result.stdout


async def create(operator, name):
    """Creates a service on the network `back`, and returns its virtual IPs."""
    await output(operator, f"{CREATE} --name {name} --network back ok:1")
    await asyncio.sleep(1)
    (service,) = json.loads(await output(operator, f"service inspect {name}"))
    return tuple(vip["Addr"] for vip in service["Endpoint"]["VirtualIPs"])


@story(swarm)
async def test_a_service_that_is_created_again_gets_its_addresses_back(operator):
    await output(operator, "network create -d overlay --ipv6 --subnet 10.9.0.0/29 --subnet fd00:9::/64 back")
    before = await create(operator, "api")
    await output(operator, "service rm api")
    # More often than the subnet has addresses.
    await create(operator, "other")
    for mode in ("dnsrr", "vip") * 5:
        await output(operator, f"service update --no-resolve-image --endpoint-mode {mode} other")
        await asyncio.sleep(1)

    assert len(before) == 2
    assert await create(operator, "api") == before


@story(swarm)
async def test_a_full_network_gives_a_removed_services_address_to_another(operator):
    await output(operator, "network create -d overlay --subnet 10.9.0.0/29 back")
    before = {name: await create(operator, name) for name in "abcde"}
    await output(operator, "service rm a")

    assert await create(operator, "other") == before["a"]

    await output(operator, "service rm b")
    assert await create(operator, "a") == before["b"]


@story(swarm)
async def test_the_error_for_a_refused_port_includes_a_remedy(operator):
    for flags, remedy in (
        ("-p 10000-20000:10000-20000/udp", "--network host"),
        ("-p 192.0.2.1:53:53/udp -p 192.0.2.2:53:53/udp", "mode=host"),
    ):
        result = await operator.run(f"{CREATE} -d {flags} ok:1")

        assert result.status == 1 and remedy in result.stderr


async def web_beside_a_full_network(operator):
    await output(operator, "network create -d overlay --subnet 10.9.0.0/29 back")
    await output(operator, "service create --no-resolve-image --name fill --network back --replicas 4 ok:1")
    await output(operator, "service create --no-resolve-image --name web --replicas 2 ok:1")


async def fail_to_update_web(operator, flags):
    await operator.run(f"service update --no-resolve-image {flags} web")
    assert "paused" in await output(operator, "service inspect --format {{.UpdateStatus.State}} web")


async def replicas_of_web(operator):
    await asyncio.sleep(60)
    return (await output(operator, "service ls --filter name=web --format {{.Replicas}}")).split()[0]


@story(swarm)
async def test_replicas_of_the_last_good_revision_do_not_wait_for_the_network_of_a_failed_update(operator):
    await web_beside_a_full_network(operator)
    await fail_to_update_web(operator, "--network-add back --publish-add 81:80")

    await output(operator, "service scale -d web=3")

    assert await replicas_of_web(operator) == "3/3"


@story(swarm)
async def test_a_replica_that_waits_for_its_services_virtual_ip_starts_once_there_is_room(operator):
    await web_beside_a_full_network(operator)
    await output(operator, "network create -d overlay front")
    await fail_to_update_web(
        operator, "--network-add front --image early:1 --update-monitor 10s --update-order start-first"
    )
    await fail_to_update_web(operator, "--network-add back --image ok:2")
    await output(operator, "service scale -d web=3")
    await asyncio.sleep(10)

    await output(operator, "service rm fill")

    assert await replicas_of_web(operator) == "3/3"
