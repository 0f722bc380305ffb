"""Who gets a certificate: joiners with a token, and nodes that are still of the cluster."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest
from cryptography import x509

from swarmlet.api import pb
from swarmlet.api.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotLeader,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from swarmlet.api.features import VersionTooOld
from swarmlet.ca.identity import new_key_and_csr, subject_of
from swarmlet.ca.root import role_version_of
from swarmlet.transport.authorization import Peer
from tests.builders import NOW, LocalProposer, a_node, make_store
from tests.unit.control.fakes import drop
from tests.unit.control.fixtures import ControlFixture, an_office


def leaf(certificate_pem: bytes) -> x509.Certificate:
    return x509.load_pem_x509_certificates(certificate_pem)[0]


@pytest.mark.parametrize("role", [pb.NODE_ROLE_WORKER, pb.NODE_ROLE_MANAGER])
async def test_the_token_decides_the_role(role: pb.NodeRole.ValueType) -> None:
    office = await an_office()
    tokens = office.cluster.join_tokens
    token = tokens.manager if role == pb.NODE_ROLE_MANAGER else tokens.worker

    response = await office.authority.issue(office.request(token), "10.0.0.2")

    assert subject_of(leaf(response.certificate_pem)) == (response.node_id, role, "c1")
    assert response.role == role
    assert list(response.manager_addresses) == ["10.0.0.1:2377"]
    assert (response.cluster_id, response.observed_address) == ("c1", "10.0.0.2")
    node = office.store.view.nodes.get(response.node_id)
    assert node is not None
    assert (node.spec.role, node.certified_role, node.status.state) == (role, role, pb.NODE_STATE_UNKNOWN)
    assert (node.description.hostname, node.status.addr) == ("beta", "10.0.0.2")


async def test_a_node_below_the_clusters_feature_level_joins_as_a_worker_only() -> None:
    office = await an_office()
    tokens = office.cluster.join_tokens

    with pytest.raises(VersionTooOld, match="install a newer one here"):
        await office.authority.issue(office.request(tokens.manager, feature_level=0), "10.0.0.2")
    assert [node.id for node in office.store.view.nodes] == ["one"]

    await office.authority.issue(office.request(tokens.worker, feature_level=0), "10.0.0.2")


async def test_the_certificate_lives_as_long_as_the_cluster_says() -> None:
    office = await an_office()

    response = await office.authority.issue(office.request(office.cluster.join_tokens.worker), "10.0.0.2")

    assert leaf(response.certificate_pem).not_valid_after_utc == NOW + timedelta(hours=2)


async def test_a_joiner_may_name_its_address_and_availability() -> None:
    office = await an_office()
    request = office.request(
        office.cluster.join_tokens.worker,
        advertise_address="192.168.0.9:2377",
        availability=pb.NODE_AVAILABILITY_DRAIN,
    )

    response = await office.authority.issue(request, "10.0.0.2")

    node = office.store.view.nodes.get(response.node_id)
    assert node is not None
    assert response.observed_address == "192.168.0.9:2377"
    assert node.status.addr == "192.168.0.9"
    assert node.spec.availability == pb.NODE_AVAILABILITY_DRAIN


async def test_a_join_that_is_repeated_with_its_key_makes_one_node() -> None:
    office = await an_office()
    request = office.request(office.cluster.join_tokens.worker)

    first = await office.authority.issue(request, "10.0.0.2")
    second = await office.authority.issue(request, "10.0.0.2")

    assert second.node_id == first.node_id
    assert len(office.store.view.nodes) == 2


@pytest.mark.parametrize("token", ["", "SWMTKN-1-made-up", "worker"])
async def test_a_wrong_token_is_refused_without_being_shown(token: str) -> None:
    office = await an_office()

    with pytest.raises(
        Unauthenticated, match=r"^invalid join token: it is not one of this swarm's"
    ) as caught:
        await office.authority.issue(office.request(token), "10.0.0.2")

    assert not token or token == "worker" or token not in caught.value.message
    assert len(office.store.view.nodes) == 1


async def test_a_rotated_token_is_refused() -> None:
    office = await an_office()
    old = office.cluster.join_tokens.worker
    rotated = pb.Cluster()
    rotated.CopyFrom(office.cluster)
    rotated.join_tokens.worker = office.cluster.join_tokens.worker[:-4] + "0000"
    await office.store.update(lambda transaction: transaction.update(rotated))

    with pytest.raises(Unauthenticated, match="invalid join token"):
        await office.authority.issue(office.request(old), "10.0.0.2")


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"csr_pem": b"nonsense"}, "is not a PEM-encoded PKCS #10 request"),
        ({"availability": 9}, "invalid Availability: 9"),
    ],
)
async def test_a_nonsensical_request_makes_no_node(fields: dict[str, object], text: str) -> None:
    office = await an_office()
    request = office.request(office.cluster.join_tokens.worker)
    for field, value in fields.items():
        setattr(request, field, value)

    with pytest.raises(InvalidArgument, match=text):
        await office.authority.issue(request, "10.0.0.2")

    assert len(office.store.view.nodes) == 1


async def test_a_follower_sends_joiners_to_the_leader() -> None:
    office = await an_office()
    office.consensus.elect("two")

    with pytest.raises(NotLeader) as caught:
        await office.authority.issue(office.request("whatever"), "10.0.0.2")

    assert caught.value.leader_address == "two:2377"


async def test_joining_is_unavailable_until_the_cluster_object_exists() -> None:
    office = ControlFixture(make_store(), pb.Cluster())

    with pytest.raises(Unavailable):
        await office.authority.issue(office.request("whatever"), "10.0.0.2")


async def test_a_renewed_certificate_bears_the_role_that_the_node_should_have() -> None:
    office = await an_office()
    node_id = await office.joined()
    promoted = pb.Node()
    node = office.store.view.nodes.get(node_id)
    assert node is not None
    promoted.CopyFrom(node)
    promoted.spec.role = pb.NODE_ROLE_MANAGER
    await office.store.update(lambda transaction: transaction.update(promoted))

    response = await office.authority.renew(office.peer(node_id), new_key_and_csr()[1])

    assert response.role == pb.NODE_ROLE_MANAGER
    assert subject_of(leaf(response.certificate_pem)) == (node_id, pb.NODE_ROLE_MANAGER, "c1")
    node = office.store.view.nodes.get(node_id)
    assert node is not None
    assert node.certified_role == pb.NODE_ROLE_MANAGER


async def test_a_demoted_manager_is_certified_as_one_until_it_has_no_vote(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    office = await an_office()
    node_id = await office.joined()

    monkeypatch.setattr("tests.unit.control.fixtures.MANAGERS", [pb.ManagerAddress(node_id=node_id)])
    response = await office.authority.renew(office.peer(node_id), new_key_and_csr()[1])
    assert response.role == subject_of(leaf(response.certificate_pem))[1] == pb.NODE_ROLE_MANAGER

    monkeypatch.undo()
    response = await office.authority.renew(office.peer(node_id), new_key_and_csr()[1])
    assert response.role == subject_of(leaf(response.certificate_pem))[1] == pb.NODE_ROLE_WORKER


async def test_a_certificate_carries_the_version_index_of_its_nodes_role() -> None:
    office = await an_office()
    request = office.request(office.cluster.join_tokens.manager)

    issued = await office.authority.issue(request, "10.0.0.2")
    node = office.store.view.nodes.get(issued.node_id)
    assert node is not None
    renewed = await office.authority.renew(office.peer(node.id), new_key_and_csr()[1])

    assert role_version_of(leaf(issued.certificate_pem)) == node.version.index > 0
    assert role_version_of(leaf(renewed.certificate_pem)) == node.version.index


async def test_a_renewal_in_the_same_role_writes_nothing() -> None:
    office = await an_office()
    node_id = await office.joined()
    before = office.store.applied_index

    await office.authority.renew(office.peer(node_id), new_key_and_csr()[1])

    assert office.store.applied_index == before


async def test_a_removed_node_gets_no_certificate() -> None:
    office = await an_office()
    node_id = await office.joined()
    await drop(office.store, pb.Node, node_id)

    with pytest.raises(PermissionDenied, match=f"^node {node_id} was removed from the swarm$"):
        await office.authority.renew(office.peer(node_id), new_key_and_csr()[1])


async def test_a_node_of_another_cluster_gets_no_certificate() -> None:
    office = await an_office()
    node_id = await office.joined()

    with pytest.raises(PermissionDenied):
        await office.authority.renew(office.peer(node_id, "c2"), new_key_and_csr()[1])


async def test_a_follower_renews_nothing() -> None:
    office = await an_office()
    office.consensus.elect(None)

    with pytest.raises(NotLeader):
        await office.authority.renew(office.peer("one"), new_key_and_csr()[1])


async def test_concurrent_joins_with_the_same_key_make_one_node() -> None:
    office = await an_office()
    local = LocalProposer(office.store)

    class Slow:
        async def propose(self, data: bytes) -> object:
            await asyncio.sleep(0)
            return local.apply(data)

    office.store.attach(Slow())
    request = office.request(office.cluster.join_tokens.worker)

    responses = await asyncio.gather(*(office.authority.issue(request, "10.0.0.2") for _ in range(3)))

    assert len({response.node_id for response in responses}) == 1
    assert len(office.store.view.nodes) == 2


def ids(office: ControlFixture) -> set[str]:
    return {node.id for node in office.store.view.nodes} - {"one"}


async def set_fields(office: ControlFixture, node_id: str, **fields: object) -> None:
    def change(transaction):
        with transaction.edit(transaction.get(pb.Node, node_id)) as changed:
            changed.MergeFrom(pb.Node(**fields))

    await office.store.update(change)


SILENT = pb.NodeStatus(state=pb.NODE_STATE_DOWN, message="heartbeat failure")
DESCRIBED = a_node("beta").description


@pytest.mark.parametrize(
    ("fields", "is_replaced"),
    [
        ({}, True),
        ({"status": SILENT}, True),
        ({"status": SILENT, "description": DESCRIBED}, False),
        ({"status": pb.NodeStatus(state=pb.NODE_STATE_DOWN, message="its engine does not answer")}, False),
        ({"manager_status": pb.ManagerStatus(addr="10.0.0.2:2377")}, False),
        ({"status": pb.NodeStatus(addr="10.0.0.9")}, False),
        ({"description": pb.NodeDescription(hostname="gamma")}, False),
    ],
)
async def test_a_join_replaces_only_entries_of_its_host_that_never_connected(fields, is_replaced):
    office = await an_office()
    earlier = await office.joined(pb.NODE_ROLE_MANAGER)
    await set_fields(office, earlier, **fields)

    later = await office.joined()

    assert ids(office) == ({later} if is_replaced else {earlier, later})


async def test_a_worker_may_withdraw_only_before_its_first_session():
    office = await an_office()
    member = await office.joined()
    await set_fields(office, member, description=DESCRIBED)
    joiner = await office.joined()

    for _ in range(2):
        await office.authority.withdraw(office.peer(joiner))
    with pytest.raises(FailedPrecondition, match="has joined"):
        await office.authority.withdraw(office.peer(member))

    assert ids(office) == {member}


async def test_a_manager_may_withdraw_only_without_a_vote():
    office = await an_office()
    joiner = await office.joined(pb.NODE_ROLE_MANAGER)
    await set_fields(office, joiner, description=DESCRIBED)

    await office.authority.withdraw(Peer(joiner, pb.NODE_ROLE_MANAGER, "c1"))
    with pytest.raises(FailedPrecondition, match="has joined"):
        await office.authority.withdraw(Peer("one", pb.NODE_ROLE_MANAGER, "c1"))

    assert [node.id for node in office.store.view.nodes] == ["one"]
