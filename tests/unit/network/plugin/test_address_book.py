"""The addresses that a node holds for standalone containers, between its engine, its leader and its disk."""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, Unavailable
from swarmlet.network.plugin import address_book
from swarmlet.network.plugin.address_book import AddressBook
from tests.unit.network.endpoints import make_network
from tests.unit.network.overlaynode import until

SHARED = ["10.0.1.8/24", "10.0.1.9/24"]


@dataclass
class Node:
    path: Path
    used: set = field(default_factory=set)
    cut_off_seconds: float = 0.0
    may_shrink: bool = True
    reported: pb.NodeDescription = field(default_factory=pb.NodeDescription)
    """The agent describes the node to the leader only when it is told of a change."""

    def boot(self):
        self.book = AddressBook(
            self.path,
            in_use=lambda: {("n1", address) for address in self.used},
            may_shrink=lambda _: self.may_shrink,
            cut_off_seconds=lambda: self.cut_off_seconds,
            changed=lambda: self.reported.CopyFrom(self.described),
        )
        self.book.load()

    @property
    def described(self):
        description = pb.NodeDescription()
        self.book.describe(description)
        return description

    async def tell(self, *leases, recalled=()):
        network = make_network(attachable=True)
        network.share.CopyFrom(pb.NodeShare(ip_range="10.0.1.8/31", prefix_length=24, recalled=recalled))
        network.leases.extend(leases)
        await self.book.update({"n1": network})

    async def answered(self, call, **answer):
        known = len(self.described.lease_requests)
        calling = asyncio.create_task(call)
        await until(lambda: len(self.reported.lease_requests) > known)
        await self.tell(pb.AddressLease(id=self.reported.lease_requests[-1].id, **answer))
        return await calling

    async def choose(self):
        return await self.book.choose("n1", ipv6=False)


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr(address_book, "OFFER_SECONDS", 0.0)
    made = Node(tmp_path / "addresses")
    made.boot()
    await made.tell()
    return made


async def test_addresses_of_the_nodes_share_are_offered_first_and_none_twice(node, monkeypatch):
    monkeypatch.setattr(address_book, "OFFER_SECONDS", 1000.0)

    assert [await node.choose(), await node.choose()] == SHARED
    assert await node.answered(node.choose(), address="10.0.1.50/24") == "10.0.1.50/24"

    node.book.forget_offer("n1", "10.0.1.9")
    assert await node.choose() == "10.0.1.9/24"


async def test_leases_are_kept_over_a_reboot_while_no_manager_answers(node, monkeypatch):
    node.used.update(SHARED)
    await node.answered(node.book.claim("n1", "10.0.1.40/24"), address="10.0.1.40/24")
    await node.answered(node.choose(), address="10.0.1.50/24")
    monkeypatch.setattr(address_book, "IDLE_SECONDS", 0.0)

    node.cut_off_seconds = 100.0
    node.boot()
    await node.book.update(node.book.saved_networks())

    node.used.add(await node.choose())
    assert "10.0.1.50/24" in node.used
    with pytest.raises(Unavailable, match="needs a manager to get another address on network front"):
        await node.choose()
    await node.book.claim("n1", "10.0.1.40/24")
    node.cut_off_seconds = 0.0
    await node.book.release_unused()
    assert [each.address for each in node.described.lease_requests] == ["10.0.1.50/24"]


async def test_a_refused_address_request_is_reported_to_the_user_and_not_retried(node):
    with pytest.raises(FailedPrecondition, match="in use by task web"):
        await node.answered(node.book.claim("n1", "10.0.1.40/24"), error="in use by task web")

    assert not node.reported.lease_requests


async def test_a_recalled_address_is_released_when_it_is_unused_and_never_used_again(node):
    node.used.add(SHARED[0])
    await node.tell(recalled=SHARED[:1])
    assert not node.described.released_addresses

    node.used.clear()
    await node.book.release_unused()
    node.boot()
    await node.tell()

    assert [each.address for each in node.described.released_addresses] == SHARED[:1]
    assert await node.choose() == SHARED[1]


async def test_no_address_is_released_that_the_engines_own_ipam_could_assign(node):
    node.may_shrink = False

    await node.tell(recalled=SHARED)

    assert not node.described.released_addresses


async def test_an_address_release_is_reported_to_the_leader_only_once_it_is_on_disk(node, monkeypatch):
    await node.answered(node.book.claim("n1", "10.0.1.40/24"), address="10.0.1.40/24")
    (lease,) = node.described.lease_requests
    lease.is_recalled = True
    node.path.unlink()
    node.path.mkdir()

    with pytest.raises(OSError, match="directory"):
        await node.tell(lease, recalled=SHARED)

    assert len(node.described.lease_requests) == 1
    assert not node.described.released_addresses
