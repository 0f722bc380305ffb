"""The endpoints of tasks whose node is Down."""

import pytest

from swarmlet.api import pb
from swarmlet.manager.dispatcher.assignments.endpoints import endpoints_of
from swarmlet.rules.data.volumes import VolumeKey
from swarmlet.rules.nodes.departure import HEARTBEAT_FAILURE
from tests.builders import a_node, make_store
from tests.unit.manager.dispatcher.fakes import a_service_on, an_attached_task, an_overlay

RUNNING, SHUTDOWN = pb.TASK_STATE_RUNNING, pb.TASK_STATE_SHUTDOWN
MAY_SERVE, KEEPS = pb.ABSENCE_MAY_SERVE, pb.ABSENCE_KEEPS_CONNECTIONS


def endpoints(*, desired, may_return=False, data_on=None, state=RUNNING, reason=HEARTBEAT_FAILURE):
    node, network = a_node("away"), an_overlay()
    node.status.state, node.status.message = pb.NODE_STATE_DOWN, reason
    service = a_service_on(network)
    task = an_attached_task(service, node.id, network)
    task.desired_state, task.may_return, task.status.state = desired, may_return, state
    for spec in (service.spec.task_template, task.spec) if data_on else ():
        spec.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data")
    other = a_node("other")
    claim = pb.VolumeClaim(id=VolumeKey("data").claim_id, spec={"name": "data", "replica": 1})
    claim.spec.node_id = {"away": node.id, "other": other.id}.get(data_on, "")
    store = make_store(node, other, network, service, task, *([claim] if data_on else []))
    return endpoints_of(store.view, service.id).endpoints


@pytest.mark.parametrize(
    ("task", "absence"),
    [
        ({"desired": RUNNING}, MAY_SERVE),
        ({"desired": SHUTDOWN, "may_return": True}, MAY_SERVE),
        ({"desired": SHUTDOWN, "may_return": True, "data_on": "away"}, MAY_SERVE),
        ({"desired": SHUTDOWN, "may_return": True, "data_on": "other"}, KEEPS),
        ({"desired": SHUTDOWN}, KEEPS),
        ({"desired": RUNNING, "state": pb.TASK_STATE_STARTING}, KEEPS),
        ({"desired": RUNNING, "reason": "its engine does not answer"}, KEEPS),
    ],
)
def test_an_absent_task_keeps_its_addresses_and_appears_as_starting_to_older_nodes(task, absence):
    (endpoint,) = endpoints(**task)

    assert (endpoint.absence, endpoint.state, endpoint.has_begun) == (
        absence,
        pb.ENDPOINT_STATE_STARTING,
        False,
    )
    assert endpoint.networks


def test_an_abandoned_task_with_data_has_no_endpoint():
    assert not endpoints(desired=SHUTDOWN, data_on="away")
