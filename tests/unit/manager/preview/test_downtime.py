"""Which updates announce downtime, and what they advise."""

from copy import deepcopy

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.manager.preview.downtime import downtimes
from tests.builders import a_cluster, a_node, a_service, make_store
from tests.unit.https.control.routed_services import routed, task_of

START_FIRST = pb.UpdateConfig(parallelism=1, order=pb.UPDATE_ORDER_START_FIRST)


def warnings_of(service, *, image="image:2", starting=0):
    tasks = [task_of(service, slot + 1) for slot in range(service.spec.mode.replicated.replicas)]
    for task in tasks[:starting]:
        task.status.state, task.node_id = pb.TASK_STATE_STARTING, "only"
    cluster, spec = a_cluster(), deepcopy(service.spec)
    cluster.feature_level = FEATURE_LEVEL
    spec.task_template.container_spec.image = image or spec.task_template.container_spec.image
    view = make_store(cluster, a_node("only"), service, *tasks).view
    return [loss.text for loss in downtimes(view, pb.PreviewLossesRequest(specs=[spec]))]


@pytest.mark.parametrize(
    ("fields", "cure"),
    [
        ({"replicas": 1}, "--update-order start-first"),
        ({"replicas": 3, "update_config": pb.UpdateConfig(parallelism=0)}, "--update-parallelism 1"),
        ({"replicas": 2, "update_config": pb.UpdateConfig(parallelism=2)}, "--update-parallelism 1"),
    ],
)
def test_an_update_that_stops_all_tasks_first_warns_and_names_a_fix(fields, cure):
    (warning,) = warnings_of(routed(**fields))

    assert warning.startswith("the update of web interrupts https://shop.test: ")
    assert cure in warning


def test_start_first_is_not_advised_for_a_task_with_a_pinned_volume():
    service = routed(replicas=1, update_config=START_FIRST)
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d"
    )
    service.spec.task_template.placement.pin_volumes = True

    (warning,) = warnings_of(service)

    assert "must release volume data" in warning
    assert "start-first" not in warning


def test_an_update_that_interrupts_no_route_does_not_warn():
    assert not warnings_of(routed(replicas=2))
    assert not warnings_of(routed(replicas=3), starting=2)
    assert not warnings_of(routed(replicas=1, update_config=START_FIRST))
    assert not warnings_of(routed(replicas=1), image="")
    assert not warnings_of(routed(replicas=3, update_config=pb.UpdateConfig(), canary={"tasks": 1}))
    assert not warnings_of(a_service(replicas=1))


def test_a_host_port_is_reported_as_interrupted_in_either_update_order():
    port = {"published_port": 8080, "target_port": 80, "publish_mode": pb.PUBLISH_MODE_HOST}

    (warning,) = warnings_of(
        a_service(replicas=1, update_config=START_FIRST, endpoint_spec={"ports": [port]})
    )

    assert "interrupts port 8080" in warning and warning.endswith("must release its port on the host")


def test_start_first_is_not_advised_for_a_service_that_writes_to_a_bind_mount():
    service = routed(replicas=1)
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_BIND, source="/srv/d", target="/d"
    )

    (warning,) = warnings_of(service)

    assert "start-first" not in warning
