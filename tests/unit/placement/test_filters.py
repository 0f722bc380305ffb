import pytest

from swarmlet.api import pb
from swarmlet.placement.filters import FILTERS, NO_NETWORK, NO_NODES, reason_of
from tests.builders import a_node, a_service, a_task
from tests.unit.manager.scheduling import a_waiting_task, schedule


def test_filters_store_only_reasons_that_a_leader_of_the_last_release_can_count() -> None:
    known = (
        "availability plugin network_config overlays encryption routes constraints platform version "
        "pushed_image superseded resources host_port max_replicas"
    )

    assert {kind.reason for kind in FILTERS} <= set(known.split())


@pytest.mark.parametrize(
    ("nodes", "reason"),
    [
        ([], NO_NODES),
        ([a_node(state=pb.NODE_STATE_DOWN)], "availability"),
        ([a_node(state=pb.NODE_STATE_DOWN), a_node(), a_node()], "constraints"),
    ],
)
def test_the_wait_reason_is_the_filter_that_rejected_the_most_nodes(
    nodes: list[pb.Node], reason: str
) -> None:
    service = a_service()
    service.spec.task_template.placement.constraints.append("node.labels.zone == west")

    store = schedule(*nodes, service, a_waiting_task(service))

    assert [reason_of(task) for task in store.view.tasks] == [reason]


def test_a_waiting_task_stored_by_an_older_release_gets_a_wait_reason() -> None:
    task = a_waiting_task(a_service())
    task.status.err = "no suitable node"

    assert [reason_of(task) for task in schedule(task).view.tasks] == [NO_NODES]


def test_a_task_without_an_address_waits_for_its_network() -> None:
    task = a_task(a_service(), state=pb.TASK_STATE_NEW)
    task.status.err = "no address is free on network front"

    assert reason_of(task) == NO_NETWORK
