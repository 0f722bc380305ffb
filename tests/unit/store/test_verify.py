"""The slow check of the tables finds what a defect would leave behind."""

from collections.abc import Callable

import pytest

from swarmlet.api import pb
from swarmlet.store.tables import Tables
from swarmlet.store.verify import dangling_references, violations
from tests.builders import a_cluster, a_global_service, a_node, a_service, a_task, make_store

STOPPED = pb.TASK_STATE_SHUTDOWN


@pytest.fixture
def tables() -> Tables:
    node, service = a_node(), a_service("web")
    return make_store(a_cluster(), node, service, a_task(service, node_id=node.id)).view


def _index_lost(tables: Tables) -> None:
    tables.tasks._by_key["service"].clear()


def _name_lost(tables: Tables) -> None:
    tables.services._by_name.clear()


def _two_names(tables: Tables) -> None:
    tables.services.put(a_service("web"))


def _two_clusters(tables: Tables) -> None:
    tables.clusters.put(a_cluster("second"))


def _too_new(tables: Tables) -> None:
    tables.nodes.put(a_node(version=pb.Version(index=9)))


def _without_service(tables: Tables) -> None:
    (task,) = tables.tasks
    changed = pb.Task()
    changed.CopyFrom(task)
    changed.service_id = ""
    tables.tasks.put(changed)


def _on_no_node(tables: Tables) -> None:
    tables.tasks.put(a_task(a_service("other")))


def _at(address: str, network_id: str = "net") -> list[pb.NetworkAttachment]:
    return [pb.NetworkAttachment(network=pb.Network(id=network_id), addresses=[address])]


def _publishing(
    name: str,
    port: int,
    protocol: pb.PortProtocol.ValueType = pb.PORT_PROTOCOL_TCP,
    mode: pb.PublishMode.ValueType = pb.PUBLISH_MODE_INGRESS,
) -> pb.Service:
    service = a_service(name)
    service.endpoint.ports.add(protocol=protocol, published_port=port, publish_mode=mode)
    return service


def _address_of_two_tasks(tables: Tables) -> None:
    (node,), (service,) = tables.nodes, tables.services
    for slot in (2, 3):
        tables.tasks.put(a_task(service, slot, node_id=node.id, networks_attachments=_at("10.0.0.5/24")))


def _address_of_task_and_service(tables: Tables) -> None:
    (node,), (service,) = tables.nodes, tables.services
    tables.tasks.put(a_task(service, 2, node_id=node.id, networks_attachments=_at("10.0.0.5/24")))
    other = a_service("other")
    other.endpoint.virtual_ips.add(network_id="net", addr="10.0.0.5/24")
    tables.services.put(other)


def _address_of_task_in_a_share(tables: Tables) -> None:
    (node,), (service,) = tables.nodes, tables.services
    tables.tasks.put(a_task(service, 2, node_id=node.id, networks_attachments=_at("10.0.0.5/24")))
    share = pb.NodeShare(network_id="net", ip_range="10.0.0.4/30", prefix_length=24)
    tables.nodes.put(a_node("second", shares=[share]))


def _port_of_two_services(tables: Tables) -> None:
    tables.services.put(_publishing("one", 80))
    tables.services.put(_publishing("two", 80))


def _three_in_a_slot(tables: Tables) -> None:
    (node,), (service,) = tables.nodes, tables.services
    tables.tasks.put(a_task(service, node_id=node.id))
    tables.tasks.put(a_task(service, node_id=node.id, desired=pb.TASK_STATE_READY))


def _three_on_a_node(tables: Tables) -> None:
    (node,), service = tables.nodes, a_global_service()
    tables.services.put(service)
    for _ in range(3):
        tables.tasks.put(a_task(service, 0, node_id=node.id))


def test_consistent_tables_have_no_violations(tables: Tables) -> None:
    assert list(violations(tables, 1)) == []
    assert list(dangling_references(tables)) == []


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        (_index_lost, "the service index of tasks"),
        (_name_lost, "the name index of services"),
        (_two_names, "2 services have the name web"),
        (_two_clusters, "2 cluster objects"),
        (_too_new, "has version"),
        (_without_service, "belongs to no service"),
        (_on_no_node, "RUNNING on no node"),
        (_address_of_two_tasks, "address 10.0.0.5/24 of network net is assigned to task"),
        (_address_of_task_and_service, "address 10.0.0.5/24 of network net is assigned to task"),
        (_address_of_task_in_a_share, "address 10.0.0.5/24 of network net is assigned to task"),
        (_port_of_two_services, "published port 80 is assigned to service one and service two"),
        (_three_in_a_slot, "should run in slot 1"),
        (_three_on_a_node, "should run on node"),
    ],
)
def test_each_kind_of_corruption_is_reported(
    tables: Tables, damage: Callable[[Tables], None], said: str
) -> None:
    damage(tables)

    assert any(said in text for text in violations(tables, 1)), list(violations(tables, 1))


def test_an_address_is_free_again_when_its_task_has_ended(tables: Tables) -> None:
    (node,), (service,) = tables.nodes, tables.services
    here = _at("10.0.0.5/24")
    tables.tasks.put(a_task(service, 2, pb.TASK_STATE_FAILED, STOPPED, node.id, networks_attachments=here))
    tables.tasks.put(a_task(service, 2, node_id=node.id, networks_attachments=here))
    tables.tasks.put(a_task(service, 3, node_id=node.id, networks_attachments=_at("10.0.0.5/24", "other")))

    assert list(violations(tables, 1)) == []


def test_equal_ports_of_different_protocols_or_in_host_mode_are_no_violation(tables: Tables) -> None:
    tables.services.put(_publishing("tcp", 53))
    tables.services.put(_publishing("udp", 53, pb.PORT_PROTOCOL_UDP))
    tables.services.put(_publishing("host", 80, mode=pb.PUBLISH_MODE_HOST))
    tables.services.put(_publishing("host too", 80, mode=pb.PUBLISH_MODE_HOST))

    assert list(violations(tables, 1)) == []


def test_two_active_tasks_and_any_stopping_ones_in_a_slot_are_no_violation(tables: Tables) -> None:
    (node,), (service,) = tables.nodes, tables.services
    tables.tasks.put(a_task(service, node_id=node.id))
    for _ in range(3):
        tables.tasks.put(a_task(service, node_id=node.id, desired=STOPPED))

    assert list(violations(tables, 1)) == []


def test_references_to_removed_objects_are_dangling_but_no_violation(tables: Tables) -> None:
    (node,), (service,) = tables.nodes, tables.services
    tables.nodes.remove(node.id)
    tables.services.remove(service.id)

    assert len(list(dangling_references(tables))) == 2
    assert list(violations(tables, 1)) == []
