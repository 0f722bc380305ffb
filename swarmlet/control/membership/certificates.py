"""Issues certificates: to joining nodes with a token, and to nodes whose certificate expires or has expired.

On the leader only, because all write their decision to the store. Serving the requests (HTTPS for
joining nodes, gRPC for others) and forwarding them to the leader is the daemon's work.
"""

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from datetime import datetime

from cryptography import x509

from swarmlet import __version__
from swarmlet.api import pb
from swarmlet.api.errors import (
    FailedPrecondition,
    InvalidArgument,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from swarmlet.api.features import OLDEST_PEER_LEVEL, require_level
from swarmlet.api.ids import id_from
from swarmlet.api.releases import OLDEST_PEER, OLDEST_PEER_COMMIT
from swarmlet.ca import renewal_proof, rotation, tokens
from swarmlet.ca.identity import subject_of
from swarmlet.ca.root import node_lifetime, public_key_to_der, requested_key, role_name
from swarmlet.control.former_nodes import former_note, unfinished_joins
from swarmlet.control.leader_only import not_leader
from swarmlet.control.membership.bootstrap import inherit_labels, new_node
from swarmlet.control.resources.clusters import require_cluster
from swarmlet.raft.consensus import Consensus
from swarmlet.rules.nodes.joins import is_unfinished_join
from swarmlet.rules.nodes.renewal_grace import grace_left, reported_expiry
from swarmlet.store.store import Store, Transaction
from swarmlet.transport.authorization import Peer

_INVALID_TOKEN = (
    "invalid join token: it is not one of this swarm's, or it was rotated; "
    'get the current one with "swarmlet swarm join-token" on a manager'
)
_JOIN_ANEW = 'run "swarmlet swarm leave --force" on it, and then "swarmlet swarm join" to join as a new node'


@dataclass(eq=False, repr=False)
class CertificateAuthority:
    """Issues node certificates with the root CA in the store. Calls may run concurrently."""

    store: Store
    _: KW_ONLY
    now: Callable[[], datetime]
    """UTC."""
    consensus: Consensus
    managers: Callable[[], Sequence[pb.ManagerAddress]]
    """The managers' addresses, for joining nodes."""

    async def issue(self, request: pb.IssueCertificateRequest, peer_ip: str) -> pb.IssueCertificateResponse:
        """Admits a machine to the cluster, in the role that its token gives.

        The same key always gets the same node, so a joining node may repeat a request that failed
        half-way. With another key, it replaces the entries of its host's unfinished joins. A request
        with a renewal's proof admits nobody: see `_renew_by_proof`.

        Raises Unauthenticated for a token that is not (or no longer) the cluster's, VersionTooOld for a
        manager that could not follow the others, FailedPrecondition for any node that is too old,
        InvalidArgument, NotLeader, Unavailable or UnknownOutcome.
        """
        if not self.consensus.is_leader:
            raise not_leader(self.consensus)
        if request.HasField("renewal"):
            return await self._renew_by_proof(request)
        cluster = require_cluster(self.store.view)
        role = tokens.role_for(request.token, cluster.join_tokens)
        if role is None:
            raise Unauthenticated(_INVALID_TOKEN)
        if request.feature_level < OLDEST_PEER_LEVEL:
            raise FailedPrecondition(
                f"Swarmlet on this host is older than {OLDEST_PEER} (commit {OLDEST_PEER_COMMIT}), and "
                f"the swarm has {__version__}: install that version here, and join again"
            )
        if role == pb.NODE_ROLE_MANAGER:
            require_level(cluster.feature_level, request.feature_level)
        if request.availability not in pb.NodeAvailability.values():
            raise InvalidArgument(f"invalid Availability: {request.availability}")
        node_id = _node_id(request.csr_pem, role)
        # Signed before the node is created, so that a request with an invalid CSR creates none.
        self._sign(cluster, request.csr_pem, node_id, role, request.feature_level)
        address = request.advertise_address or peer_ip
        node = new_node(
            node_id,
            role,
            availability=request.availability,
            hostname=request.hostname,
            address=address,
        )
        await self._add(node)
        # Now that the node exists, no root rotation ends without it: the root that signs now stays
        # trusted until the node has heard of the next one.
        cluster = require_cluster(self.store.view)
        return pb.IssueCertificateResponse(
            node_id=node_id,
            role=role,
            certificate_pem=self._sign(cluster, request.csr_pem, node_id, role, request.feature_level),
            manager_addresses=[manager.address for manager in self.managers()],
            cluster_id=cluster.id,
            observed_address=address,
            feature_level=cluster.feature_level,
            former_note=former_note(self.store.view, node_id),
            trusted_roots_pem=rotation.trusted_roots_pem(cluster.root_ca),
            manager_lock=_manager_lock(cluster, role),
        )

    async def renew(self, peer: Peer, csr_pem: bytes) -> pb.RenewCertificateResponse:
        """A new certificate for a node of the cluster, in the role that it should have now.

        Raises PermissionDenied for a removed node, InvalidArgument, NotLeader,
        Unavailable or UnknownOutcome.
        """
        # A leader that was replaced without noticing might sign with a root that was replaced too.
        await self.consensus.barrier()
        node = self._member(peer.node_id, peer.cluster_id)
        return await self._renew(node, self._role_of(node), csr_pem, node.description.feature_level)

    async def withdraw(self, peer: Peer) -> None:
        """Removes the entry of a node that has abandoned its join.

        Raises FailedPrecondition if it has joined, NotLeader, Unavailable or UnknownOutcome.
        """
        if not self.consensus.is_leader:
            raise not_leader(self.consensus)

        def remove(transaction: Transaction) -> None:
            node = transaction.get(pb.Node, peer.node_id)
            if node is None:
                return
            # A manager has a session before it learns that it gets no vote. It may remove any node anyway.
            is_manager = peer.role == node.spec.role == pb.NODE_ROLE_MANAGER
            votes = any(manager.node_id == node.id for manager in self.managers())
            if votes or not (is_manager or is_unfinished_join(node)):
                raise FailedPrecondition(f'node {node.id} has joined: remove it with "swarmlet node rm"')
            transaction.delete(pb.Node, node.id)

        await self.store.update(remove)

    async def _renew_by_proof(self, request: pb.IssueCertificateRequest) -> pb.IssueCertificateResponse:
        """Renews the certificate of a node that cannot connect with its last one, but proves to own it.

        The request can be replayed, so the response has no unlock key. A manager has that key already. A
        promoted worker needs it before it saves a manager's identity, so it stays a worker here, and gets
        both from `renew` once it has a session.

        Raises as `renew`; every refusal is PermissionDenied.
        """
        roots = rotation.trusted_roots_pem(require_cluster(self.store.view).root_ca)
        leaf = renewal_proof.verify(request.renewal, request.csr_pem, roots)
        node_id, proven_role, cluster_id = subject_of(leaf)
        await self.consensus.barrier()
        try:
            node = self._member(node_id, cluster_id)
        except PermissionDenied as error:
            raise PermissionDenied(f"{error.message}: {_JOIN_ANEW}") from None
        if self.now() > leaf.not_valid_after_utc:
            _check_expired(node, leaf, has_token=bool(request.renewal.token))
        if request.renewal.token:
            self._check_token(node, request.renewal.token)
        role = self._role_of(node) if proven_role == pb.NODE_ROLE_MANAGER else proven_role
        renewed = await self._renew(node, role, request.csr_pem, request.feature_level)
        return pb.IssueCertificateResponse(
            node_id=node_id,
            role=renewed.role,
            cluster_id=cluster_id,
            certificate_pem=renewed.certificate_pem,
            trusted_roots_pem=renewed.trusted_roots_pem,
            manager_addresses=[manager.address for manager in self.managers()],
        )

    def _check_token(self, node: pb.Node, token: str) -> None:
        """Raises PermissionDenied unless the join token approves this member's return. It gives no role."""
        approved = tokens.role_for(token, require_cluster(self.store.view).join_tokens)
        if approved is None:
            raise PermissionDenied(_INVALID_TOKEN)
        if self._role_of(node) == pb.NODE_ROLE_MANAGER and approved != pb.NODE_ROLE_MANAGER:
            raise PermissionDenied(f"node {node.id} is a manager, and needs the managers' join token")

    def _member(self, node_id: str, cluster_id: str) -> pb.Node:
        """Returns the node. Raises PermissionDenied if it is not in this cluster."""
        node = self.store.view.nodes.get(node_id)
        if node is None or cluster_id != require_cluster(self.store.view).id:
            raise PermissionDenied(f"node {node_id} was removed from the swarm")
        return node

    def _role_of(self, node: pb.Node) -> pb.NodeRole.ValueType:
        """Returns the role for the node's next certificate."""
        # A demoted manager keeps a manager's certificate for as long as the others may need its vote.
        return pb.NODE_ROLE_MANAGER if self.consensus.may_vote(node.id) else node.spec.role

    async def _renew(
        self, node: pb.Node, role: pb.NodeRole.ValueType, csr_pem: bytes, feature_level: int
    ) -> pb.RenewCertificateResponse:
        """Signs a new certificate for the node, and stores the role that it certifies."""
        cluster = require_cluster(self.store.view)
        certificate_pem = self._sign(cluster, csr_pem, node.id, role, feature_level)

        def store_certified_role(transaction: Transaction) -> None:
            current = transaction.view.nodes.get(node.id)
            if current is None:
                raise PermissionDenied(f"node {node.id} was removed from the swarm")
            if current.certified_role != role:
                with transaction.edit(current) as changed:
                    changed.certified_role = role

        await self.store.update(store_certified_role)
        return pb.RenewCertificateResponse(
            certificate_pem=certificate_pem,
            role=role,
            trusted_roots_pem=rotation.trusted_roots_pem(cluster.root_ca),
            manager_lock=_manager_lock(cluster, role),
        )

    def _sign(
        self,
        cluster: pb.Cluster,
        csr_pem: bytes,
        node_id: str,
        role: pb.NodeRole.ValueType,
        feature_level: int,
    ) -> bytes:
        """Signs the CSR with the cluster's root CA, and returns the node's certificate as PEM.

        `feature_level` is the level that the node supports.
        """
        node = self.store.view.nodes.get(node_id)
        return rotation.signer(cluster.root_ca).sign(
            csr_pem,
            node_id=node_id,
            role=role,
            cluster_id=cluster.id,
            now=self.now(),
            lifetime=node_lifetime(cluster.spec.ca_config.node_cert_expiry_ns),
            role_version=node.version.index if node is not None else 0,
            # A node that returns with an old release may count the age from there, and renew without end.
            begins_with_root=feature_level >= OLDEST_PEER_LEVEL,
        )

    async def _add(self, node: pb.Node) -> None:
        """Creates the node unless it exists, and deletes the entries of its host's unfinished joins."""

        def create(transaction: Transaction) -> None:
            if transaction.view.nodes.get(node.id) is None:
                for earlier in unfinished_joins(transaction.view, node):
                    transaction.delete(pb.Node, earlier.id)
                inherit_labels(transaction, node)
                transaction.create(node)

        await self.store.update(create)


def _check_expired(node: pb.Node, leaf: x509.Certificate, *, has_token: bool) -> None:
    """Raises unless the node may renew this expired certificate. The caller checks the token.

    A node gets a new key with each certificate, so an earlier one may come from an old copy of its disk.
    A later one than it has reported was signed just before the node went off.
    """
    reported = reported_expiry(node)
    if reported is not None and leaf.not_valid_after_utc < reported:
        raise PermissionDenied(f"node {node.id} has had a newer certificate than this one: {_JOIN_ANEW}")
    if has_token:
        return
    remaining_grace = grace_left(node)
    if remaining_grace is None and reported is not None:
        raise Unavailable("the leader has not yet recorded that the certificate has expired")
    if not remaining_grace:
        raise PermissionDenied(
            f"node {node.id} was away for too long while the swarm ran. To bring it back as it was, run "
            '"swarmlet swarm join" with a join token on it, or "swarmlet node add USER@HOST"'
        )


def _manager_lock(cluster: pb.Cluster, role: pb.NodeRole.ValueType) -> pb.ManagerLock | None:
    """Returns the unlock key for a manager; None for a worker.

    A manager gets the unlock key before it writes anything, so that its secrets are always sealed.
    """
    if role != pb.NODE_ROLE_MANAGER:
        return None
    return pb.ManagerLock(unlock_key=cluster.unlock_key, cluster_version=cluster.version.index)


def _node_id(csr_pem: bytes, role: pb.NodeRole.ValueType) -> str:
    """Derives a node id from the joining node's key, so that a repeated request gets the same node."""
    encoded = public_key_to_der(requested_key(csr_pem))
    return id_from("node", role_name(role), hashlib.sha256(encoded).hexdigest())
