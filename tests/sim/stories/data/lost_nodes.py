"""Takes nodes away from a `MemberOperator`, and reads where services then run."""

import asyncio

from tests.sim.stories.compose.releases import run


def hosts_of(operator, name):
    """Returns the hosts whose engines run a task of the service."""
    engines = {hostname: host.engine for hostname, host in operator.world.hosts.items()}
    return sorted(
        hostname
        for hostname, engine in engines.items()
        for task_id in engine.running_task_ids()
        if engine.known[task_id].service_name == name
    )


async def lose_power(operator, host):
    operator.world.crash(host, power=True)
    await asyncio.sleep(400)


async def switch_on(operator, host):
    operator.world.start(host)
    await asyncio.sleep(30)


async def drain_for_a_while(operator, host):
    await run(operator, f"node update --availability drain {host}")
    await asyncio.sleep(400)
    await run(operator, f"node update --availability active {host}")
    await asyncio.sleep(15)
