"""Questions about the certificates of routes, for control, the dispatcher and the leader's controllers."""

from __future__ import annotations

from swarmlet.api import pb
from swarmlet.store.tables import Tables


def certificate_for(view: Tables, host: str) -> pb.Certificate | None:
    """The certificate that serves a host name, or will once it has `issued`; None if there is none yet.

    Those that users asked for come before the automatic one, and of them the one that lasts longest.
    `host` is in lower case and ASCII.
    """
    wildcard = "*." + host.partition(".")[2]
    covering = [*view.certificates.find("covers", host), *view.certificates.find("covers", wildcard)]
    chosen = [certificate for certificate in covering if not certificate.spec.automatic]
    if chosen:
        return max(chosen, key=lambda c: (c.issued.not_after.seconds, c.spec.name))
    return view.certificates.by_name(host)


def challenge_thumbprint(view: Tables) -> str:
    """Nodes answer the challenge TOKEN with TOKEN.THUMBPRINT. Empty until a name needs an authority."""
    cluster = view.cluster()
    return "" if cluster is None else cluster.acme_account.thumbprint


def forget_attempt(certificate: pb.Certificate) -> None:
    """Changes a copy: what was done to get the next certificate, and what stood in the way, is over."""
    certificate.ClearField("order")
    certificate.ClearField("failure")
    certificate.ClearField("unreachable")


def hide_keys(certificate: pb.Certificate) -> None:
    """Changes a copy that leaves the managers."""
    if certificate.HasField("issued"):
        certificate.issued.ClearField("key_pem")
    if certificate.HasField("order"):
        certificate.order.ClearField("key_pem")
