"""How the network driver attaches containers to overlays, and what it saves and reports of them."""

import asyncio
import errno
import json
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Interface, IPv6Interface
from typing import Any
from unittest.mock import Mock

import pytest

from swarmlet.api import networks, pb
from swarmlet.api.errors import InvalidArgument, NotFound, SwarmletError, Unavailable
from swarmlet.network import attachments, sandboxes
from swarmlet.network.overlay_spec import OverlaySpec, Repairs
from swarmlet.network.plugin import address_book, driver
from swarmlet.network.table import EndpointTable
from tests.unit.network.endpoints import make_endpoint, make_network, make_service
from tests.unit.network.overlaynode import ADDRESS, OPTIONS, Container, Node, make_table, node, until

__all__ = ["node"]


@pytest.fixture(autouse=True)
def no_leader_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(address_book, "LEASE_TIMEOUT_SECONDS", 0.01)


def remembered(node: Node) -> list[Any]:
    return list(json.loads(node.state.read_text())["joined"])


async def test_a_container_is_plugged_in_on_join_and_unplugged_after_leave_and_detach(node: Node) -> None:
    plane = await node.plane()
    await plane.apply(make_table())
    await node.attached(plane)

    assert await plane.driver.join("e1", node.directory / "no-sandbox-yet") == "swl1"

    assert node.overlays.plugged == {"02:42:0a:00:01:09"}
    await plane.driver.leave("e1")
    await plane.driver.detach("e1")
    assert node.overlays.plugged == set()
    assert remembered(node) == []


async def test_join_waits_for_the_table_that_names_its_network(node: Node) -> None:
    plane = await node.plane()
    await node.attached(plane)
    joining = asyncio.create_task(node.join(plane))
    await asyncio.sleep(0)

    await plane.apply(make_table())

    assert await joining == "swl1"


async def test_join_waits_while_its_network_is_just_being_removed(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = await node.plane()
    await plane.apply(make_table())
    await node.attached(plane)
    sync = node.overlays.sync
    joining: list[asyncio.Task[str]] = []

    async def join_after_removal(specs: Sequence[OverlaySpec], **others: Any) -> Repairs:
        repairs = await sync(specs, **others)
        if not specs:
            joining.append(asyncio.create_task(node.join(plane)))
            await asyncio.sleep(0)
        return repairs

    monkeypatch.setattr(node.overlays, "sync", join_after_removal)
    await plane.apply(EndpointTable([], {}, {}))
    await until(lambda: bool(joining))

    await plane.apply(make_table())

    assert await joining[0] == "swl1"


async def test_join_fails_if_the_endpoint_is_detached_while_it_waits_for_its_network(node: Node) -> None:
    plane = await node.plane()
    await node.attached(plane)
    joining = asyncio.create_task(node.join(plane))
    await asyncio.sleep(0)

    await plane.driver.detach("e1")
    await plane.apply(make_table())

    with pytest.raises(NotFound, match="endpoint e1 was removed"):
        await joining
    assert node.overlays.plugged == set()


async def test_a_join_that_races_with_a_detach_leaves_no_attachment(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = await node.plane()
    await plane.apply(make_table())
    await node.attached(plane)
    detach = node.overlays.detach

    async def detach_after_join(network_id: str, mac: str) -> None:
        await node.join(plane)
        await detach(network_id, mac)

    monkeypatch.setattr(node.overlays, "detach", detach_after_join)

    await plane.driver.detach("e1")

    assert node.overlays.plugged == set()
    assert remembered(node) == []
    assert not plane._sandboxes._by_path


async def test_a_reconnected_container_keeps_only_its_new_endpoint(node: Node) -> None:
    plane = await node.plane()
    await plane.apply(make_table())
    await node.attached(plane)
    await node.join(plane)
    # The engine could not say that it was disconnected: there was no daemon.
    await plane.driver.attach("engine1", "e2", IPv4Interface("10.0.1.10/24"), OPTIONS)

    await plane.driver.join("e2", node.directory / "sandbox")

    assert [each["endpoint"] for each in remembered(node)] == ["e2"]
    (sandbox,) = plane._sandboxes._by_path.values()
    assert sandbox.callers == {"n1": IPv4Address("10.0.1.10")}


async def test_a_container_that_leaves_while_the_disk_is_full_leaves_nothing(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = await node.plane()
    await plane.apply(make_table())
    await node.attached(plane)
    await node.join(plane)

    with monkeypatch.context() as full:
        full.setattr(attachments, "replace_file", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        with pytest.raises(OSError, match="full"):
            await plane.driver.leave("e1")
    await plane.driver.detach("e1")

    assert not plane._sandboxes._by_path


async def test_join_without_any_manager_is_refused_in_time(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(driver, "TABLE_TIMEOUT_SECONDS", 0.05)
    plane = await node.plane()
    await node.attached(plane)

    with pytest.raises(Unavailable, match="no manager has told this node of network n1"):
        await node.join(plane)


async def test_attachments_survive_a_daemon_restart(node: Node) -> None:
    first = await node.plane()
    await first.apply(make_table())
    await node.attached(first)

    second = await node.plane()
    await second.apply(make_table())

    (spec,) = node.overlays.specs
    assert spec.attachments == {"02:42:0a:00:01:09"}
    assert await node.join(second) == "swl1"


@pytest.mark.parametrize("content", ["", "{", "[]", '{"networks": {}, "joined": [{"x": 1}]}', "\0" * 64])
async def test_a_damaged_attachments_file_is_replaced(node: Node, content: str) -> None:
    node.state.write_text(content)

    plane = await node.plane()

    await node.attached(plane)
    assert [each["endpoint"] for each in remembered(node)] == ["e1"]


async def test_an_attachment_whose_sandbox_has_vanished_is_removed_after_a_restart(node: Node) -> None:
    first = await node.plane()
    await first.apply(make_table())
    await node.attached(first)
    await first.driver.join("e1", node.directory / "gone")

    second = await node.plane()
    await second.apply(make_table())

    await until(lambda: remembered(node) == [])
    assert node.overlays.plugged == set()


async def test_networks_and_endpoints_unknown_to_the_cluster_are_refused(node: Node) -> None:
    plane = await node.plane()
    await plane.driver.network_created("engine1", {networks.ENGINE_NETWORK_OPTION: "n1"})

    with pytest.raises(NotFound, match="no cluster network"):
        await plane.driver.attach("engine2", "e1", ADDRESS, OPTIONS)
    with pytest.raises(InvalidArgument, match="not with the engine"):
        await plane.driver.network_created("engine3", {})
    with pytest.raises(NotFound, match="was not created"):
        await node.join(plane)
    await plane.driver.leave("e1")
    await plane.driver.detach("e1")


async def test_an_attachments_file_from_before_ipv6_support_is_loaded(node: Node) -> None:
    joined = {
        "endpoint": "e1",
        "network_id": "n1",
        "address": "10.0.1.9/24",
        "sandbox": "",
        "asks_others": True,
        "is_guest": False,
    }
    node.state.write_text(json.dumps({"networks": {"engine1": "n1"}, "joined": [joined]}))
    plane = await node.plane()
    await plane.apply(make_table())

    assert await node.join(plane) == "swl1"


async def test_both_addresses_of_a_container_are_remembered(node: Node) -> None:
    first = await node.plane()
    await first.driver.network_created("engine1", {networks.ENGINE_NETWORK_OPTION: "n1"})
    await first.driver.attach("engine1", "e1", ADDRESS, OPTIONS, IPv6Interface("fd00:1::9/64"))

    await node.plane()

    assert [(each["address"], each["address6"]) for each in remembered(node)] == [
        ("10.0.1.9/24", "fd00:1::9/64")
    ]


def guest_table(*services: pb.ServiceEndpoints, share: str = "10.0.1.8/29") -> EndpointTable:
    network = make_network(attachable=True)
    if share:
        network.share.CopyFrom(pb.NodeShare(network_id="n1", ip_range=share, prefix_length=24))
    return EndpointTable(services, {"n1": network}, make_table().nodes)


async def test_a_standalone_container_needs_a_manager_for_an_ipv6_address_outside_the_nodes_range(
    node: Node,
) -> None:
    table = guest_table()
    table.networks["n1"].ipam_options.configs.add(subnet="fd00:1::/64")
    plane = await node.plane()
    await plane.apply(table)
    await plane.driver.network_created("engine1", {networks.ENGINE_NETWORK_OPTION: "n1"})

    with pytest.raises(Unavailable, match="needs a manager to get address fd00:1::9"):
        await plane.driver.attach("engine1", "e1", ADDRESS, {}, IPv6Interface("fd00:1::9/64"))

    await plane.driver.attach("engine1", "e1", ADDRESS, {}, IPv6Interface("fd00:1::ffff:ffff:a00:109/64"))
    (standalone,) = plane.guests()
    assert standalone.address6 == "fd00:1::ffff:ffff:a00:109/64"


@pytest.mark.parametrize(
    ("table", "reason"),
    [
        (make_table(), "network front not manually attachable"),
        (guest_table(share=""), "needs a manager to get address 10.0.1.9 on network front"),
        (guest_table(share="10.0.1.16/29"), "needs a manager to get address 10.0.1.9"),
    ],
)
async def test_a_standalone_container_with_a_disallowed_address_is_refused(
    node: Node, table: EndpointTable, reason: str
) -> None:
    plane = await node.plane()
    await plane.apply(table)
    await plane.driver.network_created("engine1", {networks.ENGINE_NETWORK_OPTION: "n1"})

    with pytest.raises(SwarmletError, match=reason):
        await plane.driver.attach("engine1", "e1", ADDRESS, {})

    assert plane.guests() == []


async def test_join_of_a_standalone_container_waits_until_it_is_in_the_endpoint_table(node: Node) -> None:
    plane = await node.plane(lambda: changes.append(plane.guests()))
    changes: list[Sequence[pb.Guest]] = []
    await plane.apply(guest_table())
    changes.clear()
    await plane.driver.network_created("engine1", {networks.ENGINE_NETWORK_OPTION: "n1"})
    await plane.driver.attach("engine1", "e1", ADDRESS, {})
    assert changes == [[pb.Guest(endpoint_id="e1", network_id="n1", address="10.0.1.9/24")]]

    joining = asyncio.create_task(node.join(plane))
    await asyncio.sleep(0.1)
    assert not joining.done()
    await plane.apply(guest_table(make_service(make_endpoint("t1", "here", "10.0.1.9"), vip="")))

    assert await joining == "swl1"
    await plane.driver.leave("e1")
    await plane.driver.detach("e1")
    assert changes[-1] == []


async def test_without_a_manager_a_standalone_container_joins_after_a_timeout_and_is_saved(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(driver, "KNOWN_TIMEOUT_SECONDS", 0.05)
    plane = await node.plane()
    await plane.apply(guest_table())
    await plane.driver.network_created("engine1", {networks.ENGINE_NETWORK_OPTION: "n1"})
    await plane.driver.attach("engine1", "e1", ADDRESS, {})

    assert await node.join(plane) == "swl1"

    successor = await node.plane()
    assert [standalone.address for standalone in successor.guests()] == ["10.0.1.9/24"]


async def test_detaching_a_stale_endpoint_does_not_unplug_the_container_that_reuses_its_address(
    node: Node,
) -> None:
    plane = await node.plane()
    await plane.apply(guest_table(make_service(make_endpoint("t1", "here", "10.0.1.9"), vip="")))
    await plane.driver.network_created("engine1", {networks.ENGINE_NETWORK_OPTION: "n1"})
    await plane.driver.attach("engine1", "e1", ADDRESS, {})
    await node.join(plane)

    await plane.driver.attach("engine1", "e2", ADDRESS, {})
    await plane.driver.join("e2", node.directory / "another")
    await plane.driver.detach("e1")

    assert node.overlays.plugged == {"02:42:0a:00:01:09"}
    assert [standalone.endpoint_id for standalone in plane.guests()] == ["e2"]


async def test_a_sandbox_that_opens_after_its_standalone_container_has_left_is_cleared_again(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_left = asyncio.Event()
    cleared: list[bool] = []

    class Slow(Container):
        async def open(self) -> None:
            await has_left.wait()
            await super().open()

        async def clear(self) -> None:
            cleared.append(self.is_open)

    monkeypatch.setattr(sandboxes, "Sandbox", Slow)
    monkeypatch.setattr(sandboxes, "is_sandbox", lambda path: True)
    monkeypatch.setattr(sandboxes, "OPEN_TIMEOUT_SECONDS", 0.01)
    plane = await node.plane()
    await plane.apply(guest_table(make_service(make_endpoint("t1", "here", "10.0.1.9"), vip="")))
    await plane.driver.network_created("engine1", {networks.ENGINE_NETWORK_OPTION: "n1"})
    await plane.driver.attach("engine1", "e1", ADDRESS, {})
    await node.join(plane)

    await plane.driver.leave("e1")
    has_left.set()

    await until(lambda: cleared == [False, True])


async def test_the_daemons_ipam_never_gives_two_standalone_containers_the_same_address(node: Node) -> None:
    plane = await node.plane()
    await plane.apply(guest_table())
    options = {networks.ENGINE_NETWORK_OPTION: "n1", networks.ENGINE_IPAM_OPTION: ""}
    await plane.driver.network_created("engine1", options)
    address = IPv4Interface(await plane.driver.choose_address("n1", ipv6=False))
    for _ in range(2):
        await plane.driver.attach("engine1", "e1", address, {})

    with pytest.raises(SwarmletError, match=f"address {address.ip} on network front is already in use"):
        await plane.driver.attach("engine1", "e2", address, {})

    other = IPv4Interface(await plane.driver.choose_address("n1", ipv6=False))
    await plane.driver.attach("engine1", "e2", other, {})
    assert plane.driver.addresses_in_use() == {("n1", str(address)), ("n1", str(other))}


async def test_a_network_that_the_engine_has_removed_is_forgotten(node: Node) -> None:
    plane = await node.plane(changed := Mock())
    await plane.driver.network_created("engine1", {networks.ENGINE_NETWORK_OPTION: "n1"})
    changed.reset_mock()

    await plane.driver.network_removed("engine1")

    assert changed.called
    with pytest.raises(NotFound, match="no cluster network is known"):
        await plane.driver.attach("engine1", "e1", ADDRESS, OPTIONS)
