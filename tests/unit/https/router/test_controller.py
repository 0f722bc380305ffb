"""The router's service, and where it and tasks with routes run."""

from copy import deepcopy

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.https.router.controller import router_spec
from swarmlet.rules.routes.router import DEFAULT_IMAGE, ROUTER_NAME
from tests.builders import a_cluster, a_service
from tests.unit.control.fakes import a_spec, created, make_fixture, updated, with_image
from tests.unit.engineapi.api import an_api
from tests.unit.https.router.router_hosts import a_host, routes, set_routes
from tests.unit.manager.harness import Cluster


def a_router():
    return pb.Service(id="router", spec=router_spec(pb.RouterConfig()))


def nodes_of(cluster, name):
    return sorted(task.node_id for task in cluster.running(name))


def test_the_router_is_created_with_the_first_route_and_removed_with_the_last():
    with Cluster(a_host("one"), a_host("two"), a_service()) as cluster:
        cluster.run(10)
        assert cluster.view.services.by_name(ROUTER_NAME) is None

        set_routes(cluster, "a.test:80")
        assert nodes_of(cluster, ROUTER_NAME) == ["one", "two"]
        assert cluster.images(ROUTER_NAME) == [DEFAULT_IMAGE] * 2

        set_routes(cluster)
        assert cluster.view.services.by_name(ROUTER_NAME) is None


def test_the_router_follows_the_swarms_settings():
    def change(tx):
        with tx.edit(tx.view.cluster()) as changed:
            changed.spec.router.CopyFrom(pb.RouterConfig(image="own:3", constraints=["node.hostname==two"]))

    with Cluster(a_host("one"), a_host("two"), a_service(endpoint_spec=routes("a.test:80"))) as cluster:
        cluster.run(10)
        cluster.commit(change)
        cluster.run(60)

        assert (nodes_of(cluster, ROUTER_NAME), cluster.images(ROUTER_NAME)) == (["two"], ["own:3"])


def test_nodes_that_cannot_serve_routes_get_neither_the_router_nor_tasks_with_routes():
    nodes = a_host("new"), a_host("plain", runtime="process")
    with Cluster(*nodes, a_service(replicas=3, endpoint_spec=routes("a.test:80"))) as cluster:
        cluster.run(10)

        assert [task.node_id for task in cluster.tasks(ROUTER_NAME)] == ["new"]
        assert nodes_of(cluster, "web") == ["new"] * 3


@pytest.mark.parametrize("availability", [pb.NODE_AVAILABILITY_DRAIN, pb.NODE_AVAILABILITY_PAUSE])
def test_the_router_stays_and_starts_on_nodes_that_take_no_other_tasks(availability):
    one, two = a_host("one"), a_host("two", availability=availability)
    with Cluster(one, two, a_service(endpoint_spec=routes("a.test:80"))) as cluster:
        cluster.run(10)
        before = [task.id for task in cluster.running(ROUTER_NAME)]
        cluster.set_node(one, availability=availability)
        cluster.run(60)

        assert [task.id for task in cluster.running(ROUTER_NAME)] == before
        assert len(before) == 2


def test_tasks_are_replaced_for_a_new_route_port_but_not_for_a_new_route_host():
    with Cluster(a_host("one"), a_service(endpoint_spec=routes("a.test:80"))) as cluster:
        cluster.run(10)
        (first,) = cluster.running()

        set_routes(cluster, "b.test:80", "b.test/api:80")
        assert [task.id for task in cluster.running()] == [first.id]

        set_routes(cluster, "b.test:81")
        assert [task.id != first.id for task in cluster.running()] == [True]


async def test_users_can_restart_the_router_but_not_change_remove_or_imitate_it():
    router = a_router()
    fixture = make_fixture(a_cluster(), router, a_service(endpoint_spec=routes("a.test:80")))
    forced = deepcopy(router.spec)
    forced.task_template.force_update = 1

    assert (await updated(fixture, router, forced)).spec == forced
    with pytest.raises(FailedPrecondition, match="--router-image"):
        await updated(fixture, router, with_image(router, "other:1"))
    with pytest.raises(FailedPrecondition, match="after the last route"):
        await fixture.control.remove_service(pb.RemoveServiceRequest(service_id=router.id))
    with pytest.raises(InvalidArgument, match="itself"):
        await created(fixture, a_spec("mine", endpoint_spec=pb.EndpointSpec(is_router=True)))


@pytest.mark.parametrize("endpoint", [{"Mode": "vip"}, None])
async def test_routes_survive_an_update_by_a_client_of_docker(endpoint):
    web = a_service(endpoint_spec=routes("a.test/api:80"))
    async with an_api(a_cluster(feature_level=FEATURE_LEVEL), web) as api:
        read = await api.get("/services/web")
        assert read["Spec"]["EndpointSpec"]["Routes"] == [
            {"Host": "a.test", "Path": "/api", "TargetPort": 80}
        ]

        sent = read["Spec"] | {"EndpointSpec": endpoint, "Labels": {"new": "1"}}
        await api.post("/services/web/update", sent, version=str(read["Version"]["Index"]))

        stored = api.fixture.store.view.services.get(web.id).spec
        assert (stored.endpoint_spec, dict(stored.labels)) == (web.spec.endpoint_spec, {"new": "1"})
