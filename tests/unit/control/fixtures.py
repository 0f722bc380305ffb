"""A certificate authority on its own store, for tests of joining and renewal."""

import random

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.ca.identity import new_key_and_csr
from swarmlet.ca.root import RootCA
from swarmlet.control.membership.bootstrap import write_initial_cluster
from swarmlet.control.membership.certificates import CertificateAuthority
from swarmlet.store.store import Store
from swarmlet.transport.authorization import Peer
from tests.builders import NOW, make_store
from tests.unit.control.fakes import FakeConsensus

MANAGERS = [pb.ManagerAddress(node_id="one", address="10.0.0.1:2377")]


class AuthorityFixture:
    """A certificate authority with its store, cluster and fake consensus."""

    def __init__(self, store: Store, cluster: pb.Cluster) -> None:
        self.store = store
        self.cluster = cluster
        self.consensus = FakeConsensus()
        self.authority = CertificateAuthority(
            store, now=lambda: NOW, consensus=self.consensus, managers=lambda: MANAGERS
        )

    def request(self, token: str, **fields: object) -> pb.IssueCertificateRequest:
        """Returns a join request with a new key, by default for the host beta."""
        _, csr_pem = new_key_and_csr()
        fields = {"hostname": "beta", "feature_level": FEATURE_LEVEL, **fields}
        return pb.IssueCertificateRequest(token=token, csr_pem=csr_pem, **fields)  # type: ignore[arg-type]

    async def joined(self, role: pb.NodeRole.ValueType = pb.NODE_ROLE_WORKER) -> str:
        """Joins a new node with the token for `role`, and returns its id."""
        tokens = self.cluster.join_tokens
        token = tokens.manager if role == pb.NODE_ROLE_MANAGER else tokens.worker
        return (await self.authority.issue(self.request(token), "10.0.0.2")).node_id

    def peer(self, node_id: str, cluster_id: str = "") -> Peer:
        """Returns the identity of a node that calls with a worker's certificate."""
        return Peer(node_id, pb.NODE_ROLE_WORKER, cluster_id or self.cluster.id)


async def an_office() -> AuthorityFixture:
    """Returns the certificate authority of a new cluster, whose certificates last for two hours."""
    store = make_store()
    cluster = await write_initial_cluster(
        store,
        checks=CHECKS,
        cluster_id="c1",
        node_id="one",
        hostname="alpha",
        address="10.0.0.1:2377",
        root_ca=RootCA.create(NOW),
        rng=random.Random(1),
        options=pb.SwarmInitRequest(cert_expiry_ns=2 * 3600 * 10**9),
    )
    return AuthorityFixture(store, cluster)
