"""How endpoint tables and repairs are applied to the kernel, including after kernel errors."""

import asyncio
import copy
import errno
from collections.abc import Mapping
from dataclasses import replace

import pytest
from dnslib import DNSRecord

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.network import dataplane, reconciler, sandboxes
from swarmlet.network.dataplane import KernelDataplane
from swarmlet.network.overlay_spec import EncryptionKeys, OverlayFailed
from swarmlet.network.table import EndpointTable
from swarmlet.network.virtual_services import BalancerFailed
from tests.unit.network.endpoints import make_network, make_service
from tests.unit.network.overlaynode import (
    ADDRESS,
    Container,
    Node,
    make_table,
    node,
    plane_with_container,
    plane_with_drift,
    until,
)

__all__ = ["node"]


async def test_nothing_is_touched_before_the_first_table(node: Node) -> None:
    await node.plane()

    await asyncio.sleep(0.2)

    assert not node.overlays.syncs.is_set()


@pytest.mark.parametrize(("is_ipvs", "limit"), [(True, 4), (False, 16)])
async def test_concurrent_container_syncs_are_bounded(node, monkeypatch, is_ipvs, limit) -> None:
    """Each has a thread. A hundred at work would starve the event loop, and the node would be marked Down."""
    at_once, busy = [], set()

    class Counted(Container):
        is_up, has_ipvs = True, is_ipvs

        async def sync(self, desired, *, verify):
            busy.add(self)
            at_once.append(len(busy))
            await asyncio.sleep(0)
            busy.discard(self)
            return {}

    plane = await plane_with_container(node, monkeypatch, Counted)
    containers = plane._sandboxes
    (first,) = containers.opened()
    containers._by_path.update({str(n): copy.copy(first) for n in range(99)})

    async with plane._reconciler._repairing:
        assert len(await containers.sync()) == 100

    assert max(at_once) == limit


def encrypted_table() -> EndpointTable:
    keys = pb.OverlayKeys(primary=2)
    for clock in (1, 2, 3):
        keys.keys.add(clock=clock, secret=bytes([clock]) * 32)
    table = replace(make_table(), overlay_keys=keys)
    table.networks["n1"].spec.driver_configuration.options["encrypted"] = ""
    return table


async def test_an_encrypted_network_is_created_with_the_received_keys(node: Node) -> None:
    plane = await node.plane()

    await plane.apply(encrypted_table())

    assert [spec.encrypted for spec in node.overlays.specs] == [True]
    assert node.overlays.keys == EncryptionKeys(2, {clock: bytes([clock]) * 32 for clock in (1, 2, 3)})


async def test_a_node_that_cannot_encrypt_refuses_containers_only_on_the_encrypted_network(
    node: Node,
) -> None:
    plane = await node.plane(without_encryption="overlay encryption is not available on this node: no ESP")
    table = encrypted_table()
    await plane.apply(replace(table, networks={**table.networks, "n2": make_network("n2", "back", vni=4097)}))

    assert [spec.network_id for spec in node.overlays.specs] == ["n2"]
    assert plane.errors() == []
    with pytest.raises(FailedPrecondition, match="not available on this node: no ESP"):
        await node.attached(plane)


async def test_a_kernel_error_is_reported_and_the_sync_retried(node: Node) -> None:
    plane = await node.plane()
    node.overlays.refuses = "no memory for network n1"

    with pytest.raises(OverlayFailed):
        await plane.apply(make_table())

    assert "no memory for network n1" in plane.errors()
    node.overlays.refuses = ""
    await until(lambda: len(node.overlays.specs) == 1)
    await until(lambda: plane.errors() == [])


async def test_repairs_are_counted_by_kind(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    plane = await plane_with_drift(node, monkeypatch)

    await plane._reconciler.repair()
    await plane._reconciler.repair()

    assert plane.repaired == {"fdb": 2, "service": 4, "names": 2, "published_port": 6}


async def test_a_balancer_failure_in_a_starting_container_does_not_fail_apply(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = await plane_with_container(node, monkeypatch, Container)

    await plane.apply(make_table())

    assert plane.errors() == []


async def test_a_balancer_failure_in_a_started_container_fails_apply_if_the_table_concerns_it(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dataplane, "REPAIR_SECONDS", 1000.0)
    monkeypatch.setattr(Container, "is_up", True)
    plane = await plane_with_container(node, monkeypatch, Container)
    monkeypatch.setattr(Container, "is_up", False)

    # Only if the table concerns it.
    await plane.apply(make_table())
    with pytest.raises(BalancerFailed):
        await plane.apply(replace(make_table(), services=[make_service(vip="10.0.1.3/24")]))


def resolved(plane: KernelDataplane, name: str) -> list[str]:
    """What a container on the network is told now."""
    query = bytes(DNSRecord.question(name).pack())
    response = plane._sandboxes._responder.respond(query, {"n1": ADDRESS.ip}, over_tcp=False)
    return (
        [str(record.rdata) for record in DNSRecord.parse(response).rr] if isinstance(response, bytes) else []
    )


async def test_a_container_whose_namespace_cannot_be_opened_at_first_gets_dns_later(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Refused(Container):
        is_up = True
        refusals = 1

        async def open(self) -> None:
            if self.refusals:
                self.refusals -= 1
                raise OSError(errno.EMFILE, "Too many open files")
            await super().open()

    monkeypatch.setattr(sandboxes, "OPEN_AGAIN_SECONDS", 0.01)

    plane = await plane_with_container(node, monkeypatch, Refused)

    assert len(plane._sandboxes.opened()) == 1


async def test_names_resolve_to_an_address_only_once_it_works(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    found: list[list[str]] = []

    class Watched(Container):
        is_up = True

        def _sync(self, balancer: object, desired: object, *, verify: bool) -> Mapping[str, int]:
            found.append(resolved(node.planes[-1], "shop"))
            return {}

    plane = await plane_with_container(node, monkeypatch, Watched)
    found.clear()
    table = make_table()
    shop = make_service(vip="10.0.1.3/24")
    shop.service_id, shop.service_name = "s2", "shop"

    await plane.apply(replace(table, services=[*table.services, shop]))

    # On a busy machine, a check of what is there may follow.
    assert found[0] == []
    assert resolved(plane, "shop") == ["10.0.1.3"]


async def test_names_resolve_from_the_saved_table_until_a_manager_sends_one(node: Node) -> None:
    plane = await node.plane(remembered=make_table())

    assert resolved(plane, "web") == ["10.0.1.2"]
    assert not node.overlays.syncs.is_set()


async def test_the_saved_table_says_which_nodes_the_host_sends_to_after_a_restart(node: Node) -> None:
    await node.plane(remembered=make_table())

    assert "192.168.0.2" in map(str, node.overlays.remembered_vteps)


async def test_periodic_fdb_repairs_are_counted(node: Node) -> None:
    plane = await node.plane()
    await plane.apply(make_table())

    await until(lambda: plane.repaired["fdb"] >= 2)


async def test_a_node_that_leaves_removes_all_its_kernel_state(node: Node) -> None:
    plane = await node.plane()
    await plane.apply(make_table())
    await node.attached(plane)

    await plane.clear()

    assert node.overlays.specs == ()
    assert '"endpoint"' not in node.state.read_text()


async def test_waiting_tables_share_one_update_while_newer_ones_keep_arriving(node, monkeypatch) -> None:
    plane = await plane_with_drift(node, monkeypatch)
    updated = []

    async def sync(table, *, verify):
        updated.append(table)
        plane._reconciler.table = make_table()
        return 0

    monkeypatch.setattr(plane._ports, "sync", sync)

    await asyncio.gather(*(plane.apply(make_table()) for _ in range(10)))

    assert len(updated) in (1, 2)


def block(monkeypatch, owner: object, method: str) -> tuple[asyncio.Event, asyncio.Event]:
    """Makes the method set the first event, and wait for the second."""
    entered, resume, original = asyncio.Event(), asyncio.Event(), getattr(owner, method)

    async def blocked(*args, **options):
        entered.set()
        await asyncio.wait_for(resume.wait(), 20)
        return await original(*args, **options)

    monkeypatch.setattr(owner, method, blocked)
    return entered, resume


@pytest.mark.parametrize(("part", "method"), [("_overlays", "sync"), ("_ports", "repair_host")])
async def test_a_table_does_not_wait_for_a_repair(node, monkeypatch, part, method) -> None:
    plane = await plane_with_drift(node, monkeypatch)
    node.overlays.updates_peers = True
    entered, resume = block(monkeypatch, getattr(plane, part), method)
    repair = asyncio.create_task(plane._reconciler.repair())
    await entered.wait()

    await plane.apply(make_table())

    resume.set()
    await repair


async def test_a_new_network_delays_only_its_own_containers(node, monkeypatch) -> None:
    plane, table = await plane_with_drift(node, monkeypatch), make_table()
    node.overlays.updates_peers = True
    _, resume = block(monkeypatch, node.overlays, "sync")

    await plane.apply(replace(table, networks={**table.networks, "n2": make_network("n2", "back", vni=4097)}))

    assert plane._reconciler.networks == {"n1"}
    resume.set()
    assert await plane._reconciler.until(lambda: plane._reconciler.networks == {"n1", "n2"}, 20)


async def test_a_table_does_not_wait_for_a_starting_container_which_gets_it_later(node, monkeypatch) -> None:
    resume, written = asyncio.Event(), []

    class Slow(Container):
        async def sync(self, desired, *, verify):
            spec = desired()
            await resume.wait()
            written[:] = [str(service.address) for service in spec.services]
            return {}

    monkeypatch.setattr(dataplane, "REPAIR_SECONDS", 1000.0)
    plane = await plane_with_container(node, monkeypatch, Slow)

    for vip in ("10.0.1.3/24", "10.0.1.4/24"):
        await asyncio.wait_for(plane.apply(replace(make_table(), services=[make_service(vip=vip)])), 20)

    resume.set()
    await until(lambda: written == ["10.0.1.4"])


async def test_a_container_is_checked_only_after_a_change_in_it(node, monkeypatch) -> None:
    plane = await plane_with_drift(node, monkeypatch)
    (sandbox,) = plane._sandboxes.opened()
    monkeypatch.setattr(sandbox.watch, "poll", iter([False, True]).__next__)

    for repaired in (0, 2):
        await plane._reconciler.repair_changed()
        assert plane.repaired["service"] == repaired


async def test_a_published_port_does_not_wait_for_the_containers(node, monkeypatch) -> None:
    plane, published = await plane_with_drift(node, monkeypatch), asyncio.Queue()
    monkeypatch.setattr(plane._ports, "sync", lambda table, verify: published.put(table))
    entered, resume = block(monkeypatch, plane._sandboxes, "sync")
    applying = []

    for table in (make_table(), make_table()):
        applying.append(asyncio.create_task(plane.apply(table)))
        assert await asyncio.wait_for(published.get(), 10) is table
        await entered.wait()

    assert not any(task.done() for task in applying)
    resume.set()
    await asyncio.gather(*applying)


async def test_the_containers_do_not_wait_for_the_published_ports(node, monkeypatch) -> None:
    plane = await plane_with_drift(node, monkeypatch)
    _, resume = block(monkeypatch, plane._ports, "sync")

    applying = asyncio.create_task(
        plane.apply(replace(make_table(), services=[make_service(vip="10.0.1.3/24")]))
    )

    assert await plane._reconciler.until(lambda: resolved(plane, "web") == ["10.0.1.3"], 10)
    resume.set()
    await applying


async def test_a_stalled_table_holds_a_new_containers_queries_only_briefly(node, monkeypatch) -> None:
    plane = await plane_with_drift(node, monkeypatch)
    monkeypatch.setattr(reconciler, "NAMES_WAIT_SECONDS_MAX", 0.01)
    entered, resume = block(monkeypatch, plane._sandboxes, "sync")
    applying = asyncio.create_task(plane.apply(make_table()))
    await entered.wait()

    await asyncio.wait_for(plane._reconciler.until_names_are_current(), 10)

    assert not applying.done()
    resume.set()
    await applying
