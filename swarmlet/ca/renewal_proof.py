"""How a node proves who it is when its certificate is not valid, so that no TLS handshake accepts it.

It signs its request for the next certificate with the key of the last one. Whoever repeats the request gets
a certificate for a key that only the node has. `control.membership.certificates` decides whether the proof is
enough.
"""

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from swarmlet.api import pb
from swarmlet.api.errors import PermissionDenied
from swarmlet.ca.identity import Identity, is_signed_by, parse_certificates

# The key also signs handshakes, and no signature may serve as the other.
_CONTEXT = b"swarmlet certificate renewal\0"
_ALGORITHM = ec.ECDSA(hashes.SHA256())


def prove(identity: Identity, csr_pem: bytes, token: str = "") -> pb.RenewalProof:
    """Returns a renewal proof: the certificate request's signature by the identity's key."""
    key = serialization.load_pem_private_key(identity.key_pem, password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    signature = key.sign(_CONTEXT + csr_pem, _ALGORITHM)
    return pb.RenewalProof(certificate_pem=identity.certificate_pem, signature=signature, token=token)


def verify(proof: pb.RenewalProof, csr_pem: bytes, roots_pem: bytes) -> x509.Certificate:
    """Returns the certificate whose key has signed the request, without looking at its dates.

    One of the roots must have signed it directly: the caller's other certificates vouch for nothing. Raises
    InvalidArgument or PermissionDenied.
    """
    leaf = parse_certificates(proof.certificate_pem, "the certificate")[0]
    if not any(is_signed_by(leaf, root) for root in parse_certificates(roots_pem, "the root certificate")):
        raise PermissionDenied("the certificate was not signed by this swarm's root certificate")
    key = leaf.public_key()
    try:
        if not isinstance(key, ec.EllipticCurvePublicKey):
            raise InvalidSignature
        key.verify(proof.signature, _CONTEXT + csr_pem, _ALGORITHM)
    except InvalidSignature:
        raise PermissionDenied("the request is not signed with the key of the certificate") from None
    return leaf
