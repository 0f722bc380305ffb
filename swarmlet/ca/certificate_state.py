"""The state of a route's certificate in words, for commands and the dashboard. Needs no cryptography."""

from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from swarmlet.api import pb

EXPIRES_SOON = timedelta(days=14)
"""How long a certificate is "expiring", but at most a sixth of its lifetime: renewal begins at a third."""


class CertificateState(NamedTuple):
    word: str
    """One of "pending", "failed", "valid", "expiring" and "expired"."""
    detail: str
    """Until when it is valid; empty if there is none."""
    error: str
    """Why it is not issued or renewed; may be long."""

    def __str__(self) -> str:
        """Returns the state for a column, such as "valid until 2027-03-26"."""
        text = f"{self.word} {self.detail}".strip()
        return f"{text}: {self.error}" if self.error else text


def state_of(certificate: pb.Certificate | None, now: datetime) -> CertificateState:
    """Returns the certificate's state for users. None stands for a name that the leader has not seen yet."""
    if certificate is None:
        return CertificateState("pending", "", "")
    error = error_of(certificate)
    if not certificate.HasField("issued"):
        has_failed = certificate.HasField("failure") and not certificate.unreachable
        return CertificateState("failed" if has_failed else "pending", "", error)
    not_after = certificate.issued.not_after.ToDatetime(UTC)
    error = error and f"not renewed: {error}"
    if now >= not_after:
        return CertificateState("expired", f"on {not_after:%Y-%m-%d}", error)
    if now >= expiring_from(certificate.issued):
        return CertificateState("expiring", f"on {not_after:%Y-%m-%d}", error)
    return CertificateState("valid", f"until {not_after:%Y-%m-%d}", error)


def expiring_from(issued: pb.IssuedCertificate) -> datetime:
    """Returns the time from which the certificate is shown as "expiring"."""
    not_before, not_after = issued.not_before.ToDatetime(UTC), issued.not_after.ToDatetime(UTC)
    return not_after - min(EXPIRES_SOON, (not_after - not_before) / 6)


def lacks_dns(certificate: pb.Certificate) -> bool:
    """Whether nothing is ordered because the name has no address, or the wildcard no DNS provider."""
    text = certificate.unreachable
    # Releases up to 0.5 only say it in these words.
    is_legacy = text.endswith("has no address in DNS") or text.startswith(
        "a wildcard needs the DNS challenge"
    )
    return bool(text) and (certificate.lacks_dns or is_legacy)


def error_of(certificate: pb.Certificate) -> str:
    """Returns why the certificate is not issued or renewed; empty if there is no error."""
    if certificate.unreachable or not certificate.HasField("failure"):
        return certificate.unreachable
    failure = certificate.failure
    return f"{failure.message}; next attempt at {failure.retry_at.ToDatetime(UTC):%Y-%m-%d %H:%M} UTC"
