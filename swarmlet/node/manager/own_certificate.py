"""Lets a manager whose certificate is not valid sign the next one itself, with the CA's key in its state.

Managers that were all off for long could otherwise never elect the leader that renews them. It gives the
manager nothing that it did not have, and the others still refuse one that was removed or demoted.
"""

from collections.abc import Sequence
from datetime import datetime

from swarmlet.api import pb
from swarmlet.ca import rotation
from swarmlet.ca.identity import Identity, new_key_and_csr
from swarmlet.ca.root import node_lifetime, role_version_of, split_certificates
from swarmlet.raft.state import DATA
from swarmlet.raft.wal import Entry


def sign_own(
    identity: Identity, applied: pb.Cluster | None, unapplied: Sequence[Entry], now: datetime
) -> Identity | None:
    """Returns a renewed identity, signed with the CA's key in this manager's state; None without a state.

    Blocking. The `unapplied` entries, which stay so without a leader, may have a newer root. Raises
    FailedPrecondition if the root is not valid `now`, and InvalidArgument if the node does not trust it.
    """
    cluster = _last_cluster(unapplied) or applied
    if cluster is None:
        return None
    key, csr = new_key_and_csr()
    certificate = rotation.signer(cluster.root_ca).sign(
        csr,
        node_id=identity.node_id,
        role=identity.role,
        cluster_id=identity.cluster_id,
        now=now,
        lifetime=node_lifetime(cluster.spec.ca_config.node_cert_expiry_ns),
        # A newer one would make the others believe that they have missed a promotion.
        role_version=role_version_of(split_certificates(identity.certificate_pem)[0]),
    )
    return Identity.from_pem(certificate_pem=certificate, key_pem=key, root_pem=identity.root_pem)


def _last_cluster(entries: Sequence[Entry]) -> pb.Cluster | None:
    """Returns the newest cluster object that these log entries write, if any."""
    for command, _, _ in reversed(entries):
        if command[:1] == DATA:
            for change in pb.Transaction.FromString(command[1:]).changes:
                if change.object.HasField("cluster"):
                    return change.object.cluster
    return None
