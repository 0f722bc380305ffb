"""Which images count as that of a pre_start step."""

import pytest

from swarmlet.api import pb
from swarmlet.compose.convert import Stack
from swarmlet.stack.order import deployment_order
from swarmlet.stack.plan import DeploymentPlan, ServiceChange

ONE, TWO = "sha256:" + "1" * 64, "sha256:" + "2" * 64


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
    plan = DeploymentPlan(Stack("shop", (), (), (), (), {}, {}), (), (), (), services, (), {}, {}, (), ())

    assert deployment_order(plan).steps == ({"worker": ["web"]} if waits else {})
