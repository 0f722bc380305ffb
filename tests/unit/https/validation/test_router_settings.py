"""The login for the router's image, and settings that older nodes cannot carry out."""

import pytest

from swarmlet.api import pb
from swarmlet.rules.routes.router import ROUTER_NAME
from tests.builders import a_service
from tests.unit.https.router.router_hosts import a_host, set_routes
from tests.unit.stack.swarm import Swarm


@pytest.fixture
def swarm():
    with Swarm(a_host("one"), a_service()) as swarm:
        set_routes(swarm, "a.test:80")
        yield swarm


def set_router(swarm, login=b"", **settings):
    cluster = swarm.ask("get_cluster").cluster
    cluster.spec.name = "default"
    cluster.spec.router.MergeFrom(pb.RouterConfig(**settings))
    return swarm.ask(
        "update_cluster", version=cluster.version.index, spec=cluster.spec, router_pull_auth=login
    )


def login_of_router(swarm):
    (task,) = swarm.running(ROUTER_NAME)
    return task.spec.container_spec.pull_auth


def test_the_routers_registry_login_goes_to_its_tasks_but_to_no_user_or_other_registry(swarm):
    response = set_router(swarm, b"hunter2", image="one.example/traefik:3")
    shown = swarm.ask("get_service", reference=ROUTER_NAME).service
    assert b"hunter2" not in response.SerializeToString() + shown.SerializeToString()

    shown.spec.task_template.force_update += 1
    swarm.ask("update_service", service_id=shown.id, version=shown.version.index, spec=shown.spec)
    set_router(swarm, image="one.example/traefik:4")
    assert login_of_router(swarm) == b"hunter2"

    set_router(swarm, image="two.example/traefik:4")
    assert login_of_router(swarm) == b""


def test_an_image_that_cannot_be_pulled_is_reported_with_the_routes(swarm):
    set_router(swarm, image="missing:1")

    assert "--with-registry-auth" in str(swarm.ask("list_routes").warnings)
