"""A route that moves between the services of a stack always has a running task behind it."""

import asyncio

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.https.routes.parsing import parse_route
from swarmlet.rules.routes.spec import target_in_task
from swarmlet.stack.deployment import Deployment
from swarmlet.store.routes import all_routes
from tests.unit.compose.compose_files import a_stack
from tests.unit.https.router.router_hosts import a_host
from tests.unit.stack.swarm import Swarm, _Waiting


def stack(**services):
    """Each service is its routes, and optionally more keys after a semicolon."""
    lines = []
    for key, text in services.items():
        routes, _, more = text.partition(";")
        image = "" if "image" in more else "image: 'app:1', "
        lines.append(f"  {key}: {{{image}x-swarmlet: {{routes: {routes.split()}}}, {more}}}")
    return a_stack("\n".join(["services:", *lines, "volumes: {data: {}}"]))


def deploy(swarm, services, *, is_interrupted=False):
    plan = swarm._stack_plan(services, prune=True)[0]
    deployment = Deployment(plan, swarm.call, _Waiting(swarm, is_interrupted))
    asyncio.run(deployment.run())
    swarm.run(60)
    return list(deployment.refused.values())


def owners(swarm):
    return sorted((route.host, service.spec.name[5:]) for route, service in all_routes(swarm.view))


def served(swarm):
    return {
        route.host
        for route, service in all_routes(swarm.view)
        if any(target_in_task(route, each.endpoint.spec.routes) for each in swarm.running(service.spec.name))
    }


@pytest.fixture
def swarm():
    with Swarm(a_host("one", level=4)) as swarm:
        deploy(swarm, stack(a="one.test:80", b="two.test:80"))
        yield swarm


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        ({"a": "", "b": "two.test:80", "c": "one.test:81"}, "cb"),
        ({"c": "one.test:80", "b": "two.test:80"}, "cb"),
        ({"a": "two.test:80", "b": "one.test:80"}, "ba"),
        ({"a": "", "b": "two.test:80", "c": "one.test:81; depends_on: [a]"}, "cb"),
    ],
    ids=["to a new service", "renamed", "swapped", "to a proxy in front"],
)
def test_a_route_is_served_throughout_its_move(swarm, services, expected):
    seen = []
    swarm.checks.append(lambda _: seen.append(served(swarm)))

    assert deploy(swarm, stack(**services)) == []

    assert seen and all(each == {"one.test", "two.test"} for each in seen)
    assert owners(swarm) == list(zip(("one.test", "two.test"), expected, strict=True))
    assert swarm.preview(stack(**services)).changes == []


def test_a_removed_service_stays_if_the_new_owner_of_its_route_fails(swarm):
    (refusal,) = deploy(swarm, stack(b="two.test:80 one.test:80; image: 'missing:1'"))

    assert refusal == "service shop_a keeps its routes: their move depends on shop_b"
    assert len(swarm.running("shop_a")) == 1


def test_an_interrupted_move_is_reported_and_the_next_deployment_finishes_it(swarm):
    swapped = stack(a="two.test:80", b="one.test:80")
    with pytest.raises(InterruptedError):
        deploy(swarm, swapped, is_interrupted=True)

    assert "one.test is moving between shop_a and shop_b" in str(swarm.ask("list_routes").warnings)
    deploy(swarm, swapped)
    assert owners(swarm) == [("one.test", "b"), ("two.test", "a")]


def test_a_service_whose_volume_the_new_owner_needs_is_removed_first(swarm):
    deploy(swarm, stack(a="one.test:80; volumes: ['data:/data']"))
    counts = []
    swarm.checks.append(lambda _: counts.append(len(owners(swarm))))

    deploy(swarm, stack(c="one.test:80; volumes: ['data:/data']"))

    assert max(counts) == 1


def test_a_route_cannot_be_taken_from_another_stack(swarm):
    spec = pb.ServiceSpec(name="other", labels={"com.docker.stack.namespace": "other"})
    spec.task_template.container_spec.image = "app:1"
    spec.endpoint_spec.routes.append(parse_route("one.test:80"))

    with pytest.raises(InvalidArgument, match="already in use by service shop_a"):
        swarm.ask("create_service", spec=spec, moving_routes=["one.test"])
