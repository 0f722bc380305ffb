"""What the services of a deployment wait for."""

import pytest

from swarmlet.api import pb
from swarmlet.cli.commands.service.routes import parse_added
from swarmlet.compose.convert import Stack
from swarmlet.stack.order import deployment_order
from swarmlet.stack.plan import DeploymentPlan, ServiceChange

ONE, TWO = "sha256:" + "1" * 64, "sha256:" + "2" * 64


def order_of(services):
    stack = Stack("shop", (), (), (), (), {}, {})
    return deployment_order(DeploymentPlan(stack, (), (), (), services, (), {}, {}, (), ()))


def a_release(key, image, steps=()):
    spec = pb.ServiceSpec(name=key, task_template={"container_spec": {"image": image}})
    for step in steps:
        spec.pre_start.steps.add(image=step)
    return ServiceChange(key, spec, pb.Service(id=key), (), {})


@pytest.mark.parametrize(
    ("web", "step", "worker", "waits"),
    [
        ("shop", "", "shop:latest", True),
        ("shop:2", "", "shop:1", False),
        (f"shop:2@{ONE}", "", f"mirror.test/shop:stable@{ONE}", True),
        (f"shop:2@{ONE}", "", f"shop:2@{TWO}", False),
        ("nginx", "shop:2", f"shop:2@{ONE}", True),
        ("shop:2", "tool:1", "shop:2", False),
        (f"swarmlet.invalid/web:{'a' * 24}", "", f"swarmlet.invalid/worker:{'a' * 24}", True),
        (f"swarmlet.invalid/web:{'a' * 24}", "", f"swarmlet.invalid/worker:{'b' * 24}", False),
    ],
)
def test_a_service_waits_for_a_step_whose_image_has_the_same_content(web, step, worker, waits):
    services = [a_release("web", web, [step]), a_release("worker", worker)]

    assert order_of(services).steps == ({"worker": ["web"]} if waits else {})


def test_a_login_service_with_a_dependency_is_deployed_before_the_services_that_use_it():
    def a_change(key, needs, route):
        spec = pb.ServiceSpec(name=key, endpoint_spec=pb.EndpointSpec(routes=[parse_added(route)]))
        return ServiceChange(key, spec, None, needs, {})

    changes = [
        a_change("login", ["db"], "login.test:80"),
        a_change("app", [], "a.test:80,forward-auth=login:80"),
    ]

    assert order_of(changes).needs == {"login": ["db"], "app": ["login"]}
