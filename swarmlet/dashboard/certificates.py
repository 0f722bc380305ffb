"""Problems of the certificates that routes use: missing, not renewed, or near their end. Pure."""

from __future__ import annotations

from datetime import UTC, datetime

from swarmlet.dashboard.problems import CRITICAL, WARNING, Problem
from swarmlet.dashboard.rows import Row

ISSUE_SECONDS = 60.0
"""How long the first certificate may take: the routers have to start first."""


def certificate_problem(certificate: Row, now: float) -> Problem | None:
    name, error, not_after = certificate["name"], certificate["error"], certificate["notAfter"]

    def problem(severity: str, title: str, since: float) -> Problem:
        advice = f'The leader keeps trying. "swarmlet certificate renew {name}" tries at once.'
        if certificate["source"] == "user":
            advice = 'Replace it with "swarmlet certificate add".'
        return Problem(severity, "certificate", certificate["id"], title, error, since, advice)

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
