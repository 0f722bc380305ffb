"""Root CA rotation: what each step changes in the cluster's root CA.

The state is in the cluster object, so a rotation continues after a change of leader. `control`
begins one, the leader's controller takes the steps, and the dispatcher tells nodes which roots to
trust and which one should have signed their certificate:

1. begin: nodes trust both roots; the old one still signs.
2. enable_signing, when every node trusts both: the new one signs, and its certificates come
   with the cross-signed root, so that peers that trust only the old root accept them too:
   a joiner with the token of the old root, or a node that missed the first step.
3. finish, when the new root has signed every node's certificate: the old one is dropped.

Until the finish, all certificates are valid under the old root. So a rotation may at any time be
restarted towards another root, or cancelled.
"""

import functools

from swarmlet.api import pb
from swarmlet.ca.root import RootCA, public_key_to_der, split_certificates


def trusted_roots_pem(root_ca: pb.RootCA) -> bytes:
    """The roots that nodes are to trust now: the present one, then the next one during a rotation."""
    return root_ca.certificate_pem + root_ca.rotation.certificate_pem


def signer(root_ca: pb.RootCA) -> RootCA:
    """The root that signs nodes' certificates now."""
    rotation = root_ca.rotation
    if rotation.signs:
        return RootCA(rotation.certificate_pem, rotation.private_key_pem, rotation.cross_signed_pem)
    return RootCA(root_ca.certificate_pem, root_ca.private_key_pem)


def issuer_public_key(root_ca: pb.RootCA) -> bytes:
    """The key that should have signed every node's certificate now: a SubjectPublicKeyInfo, DER."""
    rotation = root_ca.rotation
    return _public_key_der(rotation.certificate_pem if rotation.signs else root_ca.certificate_pem)


def trusts_next(root_ca: pb.RootCA, node: pb.Node) -> bool:
    """Whether the node has reported that it trusts the next root."""
    return root_ca.rotation.certificate_pem.decode("ascii") in node.description.tls_info.trust_root


def is_certified_by_next(root_ca: pb.RootCA, node: pb.Node) -> bool:
    """Whether the node has reported a certificate signed by the next root."""
    issuer = node.description.tls_info.cert_issuer_public_key
    return bool(issuer) and issuer == _public_key_der(root_ca.rotation.certificate_pem)


def begin(cluster: pb.Cluster, root: RootCA, join_tokens: pb.JoinTokens) -> None:
    """Begins the rotation to `root`, whose tokens will be `join_tokens`; replaces a rotation in progress."""
    current = RootCA(cluster.root_ca.certificate_pem, cluster.root_ca.private_key_pem)
    rotation = pb.RootRotation(
        certificate_pem=root.certificate_pem,
        private_key_pem=root.private_key_pem,
        cross_signed_pem=current.cross_sign(root),
        join_tokens=join_tokens,
    )
    cluster.root_ca.rotation.CopyFrom(rotation)
    cluster.root_rotation_in_progress = True
    cluster.desired_root_pem = root.certificate_pem.decode("ascii")
    _set_issuer(cluster, root.certificate_pem)


def cancel_rotation(cluster: pb.Cluster) -> None:
    """Ends the rotation and keeps the current root. Nodes certified by the next one get a new certificate."""
    cluster.root_ca.ClearField("rotation")
    cluster.root_rotation_in_progress = False
    cluster.desired_root_pem = ""
    _set_issuer(cluster, cluster.root_ca.certificate_pem)


def enable_signing(cluster: pb.Cluster) -> None:
    """Makes the rotation's next root sign nodes' certificates."""
    cluster.root_ca.rotation.signs = True


def finish(cluster: pb.Cluster) -> None:
    """Makes the next root the only one, with its join tokens."""
    rotation = pb.RootRotation()
    rotation.CopyFrom(cluster.root_ca.rotation)
    cluster.root_ca.certificate_pem = rotation.certificate_pem
    cluster.root_ca.private_key_pem = rotation.private_key_pem
    cluster.join_tokens.CopyFrom(rotation.join_tokens)
    cancel_rotation(cluster)


def tls_info(root_pem: bytes) -> pb.TLSInfo:
    """The root's description in Docker's API: its PEM, its subject and its public key, both DER."""
    root = split_certificates(root_pem)[0]
    return pb.TLSInfo(
        trust_root=root_pem.decode("ascii"),
        cert_issuer_subject=root.subject.public_bytes(),
        cert_issuer_public_key=public_key_to_der(root.public_key()),
    )


def _set_issuer(cluster: pb.Cluster, issuer_pem: bytes) -> None:
    """Sets the issuer in the cluster's `tls_info`. As in Docker, the trust root stays the current one."""
    cluster.tls_info.CopyFrom(tls_info(issuer_pem))
    cluster.tls_info.trust_root = cluster.root_ca.certificate_pem.decode("ascii")


@functools.lru_cache(maxsize=16)
def _public_key_der(certificate_pem: bytes) -> bytes:
    return public_key_to_der(split_certificates(certificate_pem)[0].public_key())
