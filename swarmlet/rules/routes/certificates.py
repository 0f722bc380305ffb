"""How large a route's certificate may be, and when two are the same. Pure."""

from swarmlet.api import pb

PEM_BYTES_MAX = 64 * 1024


def served_content(issued: pb.IssuedCertificate) -> tuple[str, str]:
    """Returns the fingerprint and the chain, by which certificates are compared.

    The fingerprint covers the leaf and so its key, but not the chain.
    """
    return issued.fingerprint, issued.chain_pem
