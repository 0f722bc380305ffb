"""Problems of the certificates of routes. Pure."""

from datetime import UTC, datetime
from typing import Final

from swarmlet.monitoring.problems.detection import CRITICAL, WARNING, Problem
from swarmlet.monitoring.rows import Row

ISSUE_SECONDS: Final = 60.0
"""How long a name's first certificate may take: the routers have to start first."""


def certificate_problem(certificate: Row, now: float) -> Problem | None:
    """Returns the problem of a certificate that routes use: missing, not renewed, or about to expire."""
    name, error, not_after = certificate["name"], certificate["error"], certificate["notAfter"]

    def problem(severity: str, title: str, since: float) -> Problem:
        remedy = f'The leader keeps trying. "swarmlet certificate renew {name}" tries at once.'
        if certificate["source"] == "user":
            remedy = 'Replace it with "swarmlet certificate add".'
        return Problem(
            severity, "certificate", certificate["id"], title, error, since, remedy, cause_id=title
        )

    if not certificate["inUse"]:
        return None
    if not not_after:
        is_late = certificate["hasFailed"] or now - certificate["created"] > ISSUE_SECONDS
        return problem(CRITICAL, f"{name} has no certificate", certificate["created"]) if is_late else None
    if now >= not_after:
        return problem(CRITICAL, f"The certificate of {name} has expired", not_after)
    if now >= certificate["expiringFrom"]:
        title = f"The certificate of {name} expires on {datetime.fromtimestamp(not_after, UTC):%Y-%m-%d}"
        return problem(WARNING, title, certificate["expiringFrom"])
    return problem(WARNING, f"The certificate of {name} cannot be renewed", 0) if error else None
