"""Queries about the certificates of routes, for control, the dispatcher and the leader's controllers."""

from swarmlet.api import pb
from swarmlet.rules.routes.certificates import served_content
from swarmlet.rules.routes.spec import wildcard_of
from swarmlet.store.tables import Tables


def certificate_for(view: Tables, host: str) -> pb.Certificate | None:
    """The certificate that serves a host name, or will once it has `issued`; None if there is none yet.

    Those that users asked for come before automatic ones, and of them the one that lasts longest. Of an
    automatic wildcard and the name's own, the one that was issued last serves. No name waits for a wildcard
    that has a problem.
    `host` is in lower case and ASCII, and may be a wildcard.
    """
    wildcard = wildcard_of(host)
    covering = [*view.certificates.find("covers", host), *view.certificates.find("covers", wildcard)]
    chosen = [certificate for certificate in covering if not certificate.spec.automatic]
    chosen = [certificate for certificate in chosen if not _yields_to_added(certificate, chosen, host)]
    if chosen:
        return max(
            chosen, key=lambda certificate: (certificate.issued.not_after.seconds, certificate.spec.name)
        )
    exact_match, shared = view.certificates.by_name(host), view.certificates.by_name(wildcard)
    if shared is None or not shared.spec.automatic:
        return exact_match
    if not shared.HasField("issued"):
        return (
            exact_match
            if exact_match is not None or shared.unreachable or shared.HasField("failure")
            else shared
        )
    is_own_newer = (
        exact_match is not None and exact_match.issued.not_before.seconds > shared.issued.not_before.seconds
    )
    return exact_match if is_own_newer else shared


def _yields_to_added(certificate: pb.Certificate, others: list[pb.Certificate], host: str) -> bool:
    """Whether a certificate signed by the swarm gives way to a user's later or more exact one.

    Its renewals would otherwise outlast the user's, and give the host a certificate that browsers refuse.
    """
    return certificate.spec.source == pb.CERTIFICATE_SOURCE_SWARM and any(
        other.created_at.ToNanoseconds() > certificate.created_at.ToNanoseconds()
        or (host in other.issued.names and host not in certificate.issued.names)
        for other in others
        if other.spec.source == pb.CERTIFICATE_SOURCE_USER
        and other.issued.not_after.seconds > certificate.created_at.seconds
    )


def coverage_of(certificate: pb.Certificate) -> object:
    """Returns a comparable value of the fields that affect `certificate_for` and what routers serve."""
    is_wildcard = certificate.spec.name.startswith("*.")
    problems = is_wildcard and (bool(certificate.unreachable), certificate.HasField("failure"))
    return certificate.spec, served_content(certificate.issued), problems


def challenge_thumbprint(view: Tables) -> str:
    """Returns the ACME account's thumbprint; empty until a name needs an authority.

    Nodes answer the challenge TOKEN with TOKEN.THUMBPRINT.
    """
    cluster = view.cluster()
    return "" if cluster is None else cluster.acme_account.thumbprint


def forget_attempt(certificate: pb.Certificate) -> None:
    """Clears the order and the failures of the last attempt. Call it on a copy of the stored object."""
    certificate.ClearField("order")
    certificate.ClearField("failure")
    certificate.ClearField("unreachable")


def hide_keys(certificate: pb.Certificate) -> None:
    """Removes the private keys from a copy that leaves the managers."""
    if certificate.HasField("issued"):
        certificate.issued.ClearField("key_pem")
    if certificate.HasField("order"):
        certificate.order.ClearField("key_pem")
