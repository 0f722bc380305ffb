"""Issuing certificates to joining nodes, renewing them, and withdrawing a join."""

import asyncio
import random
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
from swarmlet.api.features import FEATURE_LEVEL, OLDEST_PEER_LEVEL, VersionTooOld
from swarmlet.ca.identity import new_key_and_csr, subject_of
from swarmlet.ca.root import role_version_of
from swarmlet.control.membership.bootstrap import single_manager_transaction
from swarmlet.transport.authorization import Peer
from tests.builders import NOW, LocalProposer, a_node, make_store
from tests.unit.control.fakes import drop
from tests.unit.control.fixtures import AuthorityFixture, an_office


def leaf(certificate_pem: bytes) -> x509.Certificate:
    return x509.load_pem_x509_certificates(certificate_pem)[0]


@pytest.mark.parametrize("role", [pb.NODE_ROLE_WORKER, pb.NODE_ROLE_MANAGER])
async def test_the_join_token_determines_the_nodes_role(role: pb.NodeRole.ValueType) -> None:
    fixture = await an_office()
    tokens = fixture.cluster.join_tokens
    token = tokens.manager if role == pb.NODE_ROLE_MANAGER else tokens.worker

    response = await fixture.authority.issue(fixture.request(token), "10.0.0.2")

    assert subject_of(leaf(response.certificate_pem)) == (response.node_id, role, "c1")
    assert response.role == role
    assert list(response.manager_addresses) == ["10.0.0.1:2377"]
    assert (response.cluster_id, response.observed_address) == ("c1", "10.0.0.2")
    node = fixture.store.view.nodes.get(response.node_id)
    assert node is not None
    assert (node.spec.role, node.certified_role, node.status.state) == (role, role, pb.NODE_STATE_UNKNOWN)
    assert (node.description.hostname, node.status.addr) == ("beta", "10.0.0.2")


@pytest.mark.parametrize("role", ["manager", "worker"])
async def test_a_node_before_the_last_release_cannot_join(role) -> None:
    fixture = await an_office()
    request = fixture.request(getattr(fixture.cluster.join_tokens, role), feature_level=OLDEST_PEER_LEVEL - 1)

    with pytest.raises(FailedPrecondition, match=r"older than 0\.12"):
        await fixture.authority.issue(request, "10.0.0.2")

    assert [node.id for node in fixture.store.view.nodes] == ["one"]


async def test_a_node_below_the_clusters_feature_level_joins_as_a_worker_only() -> None:
    fixture = await an_office()
    tokens = fixture.cluster.join_tokens
    fixture.store.view.cluster().feature_level = FEATURE_LEVEL + 1

    with pytest.raises(VersionTooOld, match="install a newer one here"):
        await fixture.authority.issue(fixture.request(tokens.manager), "10.0.0.2")
    assert [node.id for node in fixture.store.view.nodes] == ["one"]

    fixture.store.view.cluster().feature_level = FEATURE_LEVEL
    await fixture.authority.issue(fixture.request(tokens.worker, feature_level=OLDEST_PEER_LEVEL), "10.0.0.2")


async def test_a_node_certificate_has_the_clusters_configured_lifetime() -> None:
    fixture = await an_office()

    response = await fixture.authority.issue(fixture.request(fixture.cluster.join_tokens.worker), "10.0.0.2")

    assert leaf(response.certificate_pem).not_valid_after_utc == NOW + timedelta(hours=2)


async def test_a_joining_node_may_set_its_address_and_availability() -> None:
    fixture = await an_office()
    request = fixture.request(
        fixture.cluster.join_tokens.worker,
        advertise_address="192.168.0.9:2377",
        availability=pb.NODE_AVAILABILITY_DRAIN,
    )

    response = await fixture.authority.issue(request, "10.0.0.2")

    node = fixture.store.view.nodes.get(response.node_id)
    assert node is not None
    assert response.observed_address == "192.168.0.9:2377"
    assert node.status.addr == "192.168.0.9"
    assert node.spec.availability == pb.NODE_AVAILABILITY_DRAIN


async def test_a_join_repeated_with_the_same_key_creates_one_node() -> None:
    fixture = await an_office()
    request = fixture.request(fixture.cluster.join_tokens.worker)

    first = await fixture.authority.issue(request, "10.0.0.2")
    second = await fixture.authority.issue(request, "10.0.0.2")

    assert second.node_id == first.node_id
    assert len(fixture.store.view.nodes) == 2


@pytest.mark.parametrize("token", ["", "SWMTKN-1-made-up", "worker"])
async def test_a_wrong_token_is_refused_and_not_echoed_in_the_error(token: str) -> None:
    fixture = await an_office()

    with pytest.raises(
        Unauthenticated, match=r"^invalid join token: it is not one of this swarm's"
    ) as caught:
        await fixture.authority.issue(fixture.request(token), "10.0.0.2")

    assert not token or token == "worker" or token not in caught.value.message
    assert len(fixture.store.view.nodes) == 1


async def test_a_rotated_token_is_refused() -> None:
    fixture = await an_office()
    old = fixture.cluster.join_tokens.worker
    rotated = pb.Cluster()
    rotated.CopyFrom(fixture.cluster)
    rotated.join_tokens.worker = fixture.cluster.join_tokens.worker[:-4] + "0000"
    await fixture.store.update(lambda transaction: transaction.update(rotated))

    with pytest.raises(Unauthenticated, match="invalid join token"):
        await fixture.authority.issue(fixture.request(old), "10.0.0.2")
    await fixture.authority.issue(fixture.request(rotated.join_tokens.worker), "10.0.0.2")


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"csr_pem": b"nonsense"}, "is not a PEM-encoded PKCS #10 request"),
        ({"availability": 9}, "invalid Availability: 9"),
    ],
)
async def test_a_malformed_join_request_creates_no_node(fields: dict[str, object], text: str) -> None:
    fixture = await an_office()
    request = fixture.request(fixture.cluster.join_tokens.worker)
    for field, value in fields.items():
        setattr(request, field, value)

    with pytest.raises(InvalidArgument, match=text):
        await fixture.authority.issue(request, "10.0.0.2")

    assert len(fixture.store.view.nodes) == 1


async def test_a_follower_redirects_joining_nodes_to_the_leader() -> None:
    fixture = await an_office()
    fixture.consensus.elect("two")

    with pytest.raises(NotLeader) as caught:
        await fixture.authority.issue(fixture.request("whatever"), "10.0.0.2")

    assert caught.value.leader_address == "two:2377"


async def test_joining_is_unavailable_until_the_cluster_object_exists() -> None:
    fixture = AuthorityFixture(make_store(), pb.Cluster())

    with pytest.raises(Unavailable):
        await fixture.authority.issue(fixture.request("whatever"), "10.0.0.2")


async def test_a_renewed_certificate_has_the_nodes_desired_role() -> None:
    fixture = await an_office()
    node_id = await fixture.joined()
    promoted = pb.Node()
    node = fixture.store.view.nodes.get(node_id)
    assert node is not None
    promoted.CopyFrom(node)
    promoted.spec.role = pb.NODE_ROLE_MANAGER
    await fixture.store.update(lambda transaction: transaction.update(promoted))

    response = await fixture.authority.renew(fixture.peer(node_id), new_key_and_csr()[1])

    assert response.role == pb.NODE_ROLE_MANAGER
    assert subject_of(leaf(response.certificate_pem)) == (node_id, pb.NODE_ROLE_MANAGER, "c1")
    node = fixture.store.view.nodes.get(node_id)
    assert node is not None
    assert node.certified_role == pb.NODE_ROLE_MANAGER


async def test_a_demoted_manager_gets_a_manager_certificate_while_it_is_still_a_raft_voter(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fixture = await an_office()
    node_id = await fixture.joined()

    monkeypatch.setattr(fixture.consensus, "members", [pb.RaftMember(node_id=node_id)])
    response = await fixture.authority.renew(fixture.peer(node_id), new_key_and_csr()[1])
    assert response.role == subject_of(leaf(response.certificate_pem))[1] == pb.NODE_ROLE_MANAGER

    monkeypatch.undo()
    response = await fixture.authority.renew(fixture.peer(node_id), new_key_and_csr()[1])
    assert response.role == subject_of(leaf(response.certificate_pem))[1] == pb.NODE_ROLE_WORKER


async def test_a_certificate_carries_the_version_index_of_its_nodes_role() -> None:
    fixture = await an_office()
    request = fixture.request(fixture.cluster.join_tokens.manager)

    issued = await fixture.authority.issue(request, "10.0.0.2")
    node = fixture.store.view.nodes.get(issued.node_id)
    assert node is not None
    renewed = await fixture.authority.renew(fixture.peer(node.id), new_key_and_csr()[1])

    assert role_version_of(leaf(issued.certificate_pem)) == node.version.index > 0
    assert role_version_of(leaf(renewed.certificate_pem)) == node.version.index


async def test_a_renewal_in_the_same_role_writes_nothing() -> None:
    fixture = await an_office()
    node_id = await fixture.joined()
    before = fixture.store.applied_index

    await fixture.authority.renew(fixture.peer(node_id), new_key_and_csr()[1])

    assert fixture.store.applied_index == before


async def test_a_removed_node_gets_no_certificate() -> None:
    fixture = await an_office()
    node_id = await fixture.joined()
    await drop(fixture.store, pb.Node, node_id)

    with pytest.raises(PermissionDenied, match=f"^node {node_id} was removed from the swarm$"):
        await fixture.authority.renew(fixture.peer(node_id), new_key_and_csr()[1])


async def test_a_node_of_another_cluster_gets_no_certificate() -> None:
    fixture = await an_office()
    node_id = await fixture.joined()

    with pytest.raises(PermissionDenied):
        await fixture.authority.renew(fixture.peer(node_id, "c2"), new_key_and_csr()[1])


async def test_a_follower_does_not_renew_certificates() -> None:
    fixture = await an_office()
    fixture.consensus.elect(None)

    with pytest.raises(NotLeader):
        await fixture.authority.renew(fixture.peer("one"), new_key_and_csr()[1])


async def test_concurrent_joins_with_the_same_key_make_one_node() -> None:
    fixture = await an_office()
    local = LocalProposer(fixture.store)

    class Slow:
        async def propose(self, data: bytes) -> object:
            await asyncio.sleep(0)
            return local.apply(data)

    fixture.store.attach(Slow())
    request = fixture.request(fixture.cluster.join_tokens.worker)

    responses = await asyncio.gather(*(fixture.authority.issue(request, "10.0.0.2") for _ in range(3)))

    assert len({response.node_id for response in responses}) == 1
    assert len(fixture.store.view.nodes) == 2


def ids(fixture: AuthorityFixture) -> set[str]:
    return {node.id for node in fixture.store.view.nodes} - {"one"}


async def set_fields(fixture: AuthorityFixture, node_id: str, **fields: object) -> None:
    def change(transaction):
        with transaction.edit(transaction.get(pb.Node, node_id)) as changed:
            changed.MergeFrom(pb.Node(**fields))

    await fixture.store.update(change)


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
    fixture = await an_office()
    earlier = await fixture.joined(pb.NODE_ROLE_MANAGER)
    await set_fields(fixture, earlier, **fields)

    later = await fixture.joined()

    assert ids(fixture) == ({later} if is_replaced else {earlier, later})


async def test_a_worker_may_withdraw_its_join_only_before_its_first_session():
    fixture = await an_office()
    member = await fixture.joined()
    await set_fields(fixture, member, description=DESCRIBED)
    joiner = await fixture.joined()

    for _ in range(2):
        await fixture.authority.withdraw(fixture.peer(joiner))
    with pytest.raises(FailedPrecondition, match="has joined"):
        await fixture.authority.withdraw(fixture.peer(member))

    assert ids(fixture) == {member}


async def test_a_manager_may_withdraw_its_join_only_if_it_is_not_a_raft_voter():
    fixture = await an_office()
    joiner = await fixture.joined(pb.NODE_ROLE_MANAGER)
    await set_fields(fixture, joiner, description=DESCRIBED)

    await fixture.authority.withdraw(Peer(joiner, pb.NODE_ROLE_MANAGER, "c1"))
    with pytest.raises(FailedPrecondition, match="has joined"):
        await fixture.authority.withdraw(Peer("one", pb.NODE_ROLE_MANAGER, "c1"))

    assert [node.id for node in fixture.store.view.nodes] == ["one"]


async def restore_with_labelled_host(office) -> None:
    """Adds the host beta with a label, and changes the state as the restore of a backup does."""
    store = office.store
    await store.update(lambda transaction: transaction.create(a_node("beta", labels={"db": "yes"})))
    restore = single_manager_transaction(
        store.view, node_id="new", address="10.0.0.1:2377", hostname="alpha", now=NOW, rng=random.Random(77)
    )
    assert store.apply(store.applied_index + 1, restore.SerializeToString()) is None


@pytest.mark.parametrize("first_join", ["in the backup", "unfinished", "withdrawn"])
async def test_a_repeated_join_gets_the_labels_of_a_restored_backup(first_join: str) -> None:
    office = await an_office()
    if first_join == "in the backup":
        await office.joined()
    await restore_with_labelled_host(office)
    if first_join == "unfinished":
        await office.joined()
    if first_join == "withdrawn":
        await office.authority.withdraw(office.peer(await office.joined()))

    node_id = await office.joined()

    assert office.store.view.nodes.get(node_id).spec.labels == {"db": "yes"}


async def test_only_one_of_two_joining_hosts_with_the_same_name_gets_the_restored_labels() -> None:
    office = await an_office()
    await restore_with_labelled_host(office)
    await office.joined()

    second = await office.authority.issue(office.request(office.cluster.join_tokens.worker), "10.0.0.9")

    assert not office.store.view.nodes.get(second.node_id).spec.labels
