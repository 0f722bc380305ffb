"""Which ports of old tasks the routers serve while an update that changes routes has not replaced them."""

import json

from swarmlet.https.agent.config import traefik_config
from tests.sim.harness.story import story
from tests.sim.stories.compose.overlays import containers, run, swarm

OFFICE, HOME = "allow=192.0.2.0/24", "allow=198.51.100.0/24"


def routes_to(operator, port):
    """Returns the routes that lead to this port of a task, in the configuration of a router."""
    table = operator.world.hosts[containers(operator, "web")[0].node_id].daemon.proxy.table
    services = json.loads(traefik_config(table, {}, "").text)["http"]["services"]
    return {
        name
        for name, service in services.items()
        if any(server["url"].endswith(f":{port}") for server in service["loadBalancer"].get("servers", ()))
    }


async def after_failed_release(operator):
    """Applies the case's sets of routes in turn, the last with a release that fails, and then scales."""
    first, *between, last = (routes.split() for routes in operator.case["routes"].split(" > "))
    flags = " ".join(f"--route {route}" for route in first)
    await run(operator, f"service create --no-resolve-image --name web --replicas 2 {flags} ok:1")
    for old, new in zip([first, *between], [*between, last], strict=True):
        # A route that is only added again would keep its access rules.
        removed = [route.partition(":")[0] for route in old]
        flags = [*(f"--route-add {route}" for route in new), *(f"--route-rm {name}" for name in removed)]
        image = "--image badstart:2" if new is last else ""
        result = await operator.run(f"service update --no-resolve-image {image} {' '.join(flags)} web")
        assert result.status == bool(image), result.stderr
    served = routes_to(operator, 9090)
    # This replaces the previous spec.
    await run(operator, "service update -d --replicas 3 web")
    assert routes_to(operator, 9090) == served
    return served


@story(
    swarm,
    {"routes": f"app.test:9090,{OFFICE} > app.test:80 admin.test:9090,{OFFICE}"},
    {"routes": f"app.test:9090,{OFFICE} > app.test:80,{HOME} admin.test:9090,{OFFICE}"},
    {"routes": f"app.test:9090 > app.test:9090,{OFFICE} > app.test:80 admin.test:9090,{OFFICE}"},
    {"routes": f"app.test:9090 > admin.test:9090,{OFFICE} > app.test:80 admin.test:9090,{OFFICE}"},
    {"routes": f"app.test:9090 app.test/admin:9090,{OFFICE} > app.test:80 admin.test:9090,{OFFICE}"},
)
async def test_an_old_task_does_not_serve_a_protected_port_without_its_access_rules(operator):
    assert await after_failed_release(operator) == {"admin.test"}


@story(
    swarm,
    {"routes": "app.test:9090 > app.test:80"},
    {"routes": f"app.test:9090 > app.test:80,{OFFICE}"},
    {"routes": f"app.test:9090,{OFFICE} > app.test:80,{OFFICE},sticky"},
    {"routes": f"app.test:9090,{HOME} > app.test:9090,{OFFICE} > app.test:80,{OFFICE}"},
    {"routes": f"app.test:9090,{OFFICE} > app.test:9090 > app.test:80"},
    {"routes": f"app.test:9090 admin.test:9090,{OFFICE} > app.test:80 admin.test:9090,{OFFICE}"},
)
async def test_an_old_task_serves_a_route_at_its_earlier_port_if_no_access_rule_is_lost(operator):
    assert "app.test" in await after_failed_release(operator)
