"""A lab's nodes and addresses, and which entries of its directory it owns."""

import json
import socket
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest

from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmlet.lab import layout as layouts
from swarmlet.lab.layout import can_listen
from tests.unit.lab.peers import own_address


@pytest.fixture(autouse=True)
def everything_is_free(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layouts, "can_listen", lambda address: True)


def planned(directory: Path, managers: int = 3, workers: int = 0) -> layouts.Layout:
    return layouts.plan(directory, managers=managers, workers=workers, runtime="process")


def test_every_node_has_a_name_and_a_loopback_address_of_its_own(tmp_path: Path) -> None:
    layout = planned(tmp_path / "lab", managers=3, workers=2)

    names = [node.name for node in layout.nodes]
    assert names == ["manager1", "manager2", "manager3", "worker1", "worker2"]
    assert [node.role for node in layout.nodes] == ["manager"] * 3 + ["worker"] * 2
    addresses = {node.address for node in layout.nodes}
    assert len(addresses) == 5
    assert all(address.startswith("127.") for address in addresses)


def test_the_same_directory_gets_the_same_addresses_again(tmp_path: Path) -> None:
    first, second = planned(tmp_path / "lab"), planned(tmp_path / "lab")

    assert [node.address for node in first.nodes] == [node.address for node in second.nodes]


def test_a_lab_avoids_addresses_that_have_listeners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    taken = planned(tmp_path / "lab").nodes[1].address
    monkeypatch.setattr(layouts, "can_listen", lambda address: address != taken)

    layout = planned(tmp_path / "lab")

    assert taken not in [node.address for node in layout.nodes]


def test_a_lab_avoids_the_addresses_of_tasks(tmp_path: Path) -> None:
    networks = {int(planned(tmp_path / str(i)).nodes[0].address.split(".")[1]) for i in range(200)}

    assert not networks & set(range(64, 128))


def test_labs_planned_at_the_same_time_rarely_share_addresses(tmp_path: Path) -> None:
    first_addresses = {planned(tmp_path / str(i)).nodes[0].address for i in range(100)}

    assert len(first_addresses) >= 98


def test_an_address_is_not_free_while_a_node_listens_there() -> None:
    address = own_address(0)
    with socket.socket() as listener:
        listener.bind((address, layouts.CLUSTER_PORT))
        listener.listen()

        assert not can_listen(address)

    assert can_listen(address)


def test_a_layout_is_read_back_as_it_was_saved(tmp_path: Path) -> None:
    layout = planned(tmp_path, workers=1)
    layout.nodes[0].node_id = "n1"

    layout.save()

    assert layouts.load(tmp_path) == layout


def test_a_directory_without_a_lab_is_not_found(tmp_path: Path) -> None:
    with pytest.raises(NotFound, match="lab up"):
        layouts.load(tmp_path / "nothing")


@pytest.mark.parametrize("text", ["", "{", json.dumps({"nodes": [{"name": "x"}]}), "[]"])
def test_a_damaged_layout_file_is_reported_as_damaged(tmp_path: Path, text: str) -> None:
    (tmp_path / "lab.json").write_text(text)

    with pytest.raises(FailedPrecondition, match="lab down"):
        layouts.load(tmp_path)


def test_the_error_for_an_unknown_node_lists_the_existing_nodes(tmp_path: Path) -> None:
    with pytest.raises(NotFound, match="manager1, manager2, manager3"):
        planned(tmp_path).node("manager9")


@pytest.mark.parametrize(("managers", "workers"), [(0, 0), (-1, 3), (3, -1), (30, 30)])
def test_impossible_sizes_are_refused(tmp_path: Path, managers: int, workers: int) -> None:
    with pytest.raises(InvalidArgument):
        planned(tmp_path, managers=managers, workers=workers)


def test_a_directory_too_deep_for_unix_sockets_is_refused(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="shorter"):
        planned(tmp_path / ("x" * 90))


def test_unrelated_files_are_not_owned_by_the_lab(tmp_path: Path) -> None:
    (tmp_path / "lock").touch()
    (tmp_path / "web.py").touch()
    (tmp_path / "manager1").mkdir()

    assert layouts.owned_entries(tmp_path) == []


def test_a_node_directory_with_a_daemon_log_is_owned_even_without_the_layout_file(tmp_path: Path) -> None:
    (tmp_path / "manager1").mkdir()
    (tmp_path / "manager1" / "daemon.log").touch()
    (tmp_path / "notes.txt").touch()

    assert layouts.owned_entries(tmp_path) == [tmp_path / "manager1"]


def test_an_empty_directory_of_a_planned_node_is_owned_by_the_lab(tmp_path: Path) -> None:
    planned(tmp_path).save()
    (tmp_path / "manager1").mkdir()

    assert tmp_path / "manager1" in layouts.owned_entries(tmp_path)


def planned_hosts(directory: Path, routed: list[str]) -> layouts.Layout:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(layouts, "machine_routes", lambda: [IPv4Network(each) for each in routed])
        return layouts.plan(directory, managers=2, workers=1, runtime="docker", hosts=True)


def test_hosts_share_a_private_network_that_the_machine_has_no_route_to(tmp_path: Path) -> None:
    free = layouts.network_of_hosts(planned_hosts(tmp_path / "lab", ["10.0.0.0/8"]))

    layout = planned_hosts(tmp_path / "lab", ["10.0.0.0/8", str(free)])

    network = layouts.network_of_hosts(layout)
    assert network.is_private
    assert not network.overlaps(free)
    assert all(IPv4Address(node.address) in network for node in layout.nodes)
    assert len({node.address for node in layout.nodes}) == 3


def test_hosts_are_refused_if_the_machine_has_routes_to_every_candidate_network(tmp_path: Path) -> None:
    with pytest.raises(FailedPrecondition, match="routes"):
        planned_hosts(tmp_path / "lab", ["192.168.0.0/16"])


def test_a_layout_remembers_that_its_nodes_are_hosts(tmp_path: Path) -> None:
    layout = planned_hosts(tmp_path, [])
    layout.save()

    assert layouts.load(tmp_path) == layout
