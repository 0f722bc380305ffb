"""A manager signs its own certificate with the newest root that it has."""

from datetime import timedelta

from swarmlet.api import pb
from swarmlet.ca.identity import Identity, new_key_and_csr
from swarmlet.ca.root import RootCA, role_version_of, split_certificates
from swarmlet.node.manager.own_certificate import sign_own
from swarmlet.raft.state import DATA, MEMBERSHIP
from tests.unit.ca.builders import CLUSTER_ID, MANAGER, Cluster


def stored(root: RootCA) -> pb.Cluster:
    keys = pb.RootCA(certificate_pem=root.certificate_pem, private_key_pem=root.private_key_pem)
    return pb.Cluster(root_ca=keys, version=pb.Version(index=99))


def test_self_signing_uses_a_root_from_the_raft_log_and_keeps_the_role_version() -> None:
    cluster = Cluster()
    key, csr = new_key_and_csr()
    pem = cluster.root.sign(
        csr, node_id="m1", role=MANAGER, cluster_id=CLUSTER_ID, now=cluster.now, role_version=7
    )
    old = Identity.from_pem(certificate_pem=pem, key_pem=key, root_pem=cluster.root.certificate_pem)
    change = pb.StoreChange(object=pb.StoreObject(cluster=stored(cluster.root)))
    entries = [(DATA + pb.Transaction(changes=[change]).SerializeToString(), 5, 1), (MEMBERSHIP, 6, 1)]
    later = cluster.now + timedelta(days=400)

    new = sign_own(old, stored(Cluster().root), entries, later)

    assert new is not None
    assert new.is_valid(later)
    assert (new.node_id, new.role) == ("m1", MANAGER)
    assert role_version_of(split_certificates(new.certificate_pem)[0]) == 7


def test_a_manager_without_the_cluster_state_cannot_sign_its_certificate() -> None:
    cluster = Cluster()

    assert sign_own(cluster.expired_manager(), None, [], cluster.now) is None
