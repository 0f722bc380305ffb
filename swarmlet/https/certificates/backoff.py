"""When a certificate may be ordered again after a failure. Pure; times are seconds since the epoch."""

import hashlib
import math

from swarmlet.api import pb
from swarmlet.https.certificates.outside import DnsChallengeRejected, NameCheck, OrderRejected, RateLimited

UNAVAILABLE_SECONDS = (5, 600)
"""The first and the longest pause; it doubles in between."""
REJECTED_SECONDS = (180, 7200)
"""Let's Encrypt allows five failed challenges an hour for a name."""
RATE_LIMIT_SECONDS_MAX = 31 * 86400
NEW_ADDRESS_SECONDS = 900
"""At most one order in this time because a name that cannot be checked has other addresses."""
MESSAGE_LENGTH_MAX = 600

_REACHED = "reached"


def failure_after(
    error: Exception,
    before: pb.CertificateFailure,
    settings: pb.ACMEConfig,
    check: NameCheck | None,
    now: float,
) -> pb.CertificateFailure:
    """Returns the record of a failed attempt, with the time of the next.

    `check` is None where the name was not checked before the attempt.
    """
    failure = pb.CertificateFailure(
        message=" ".join(str(error).split())[:MESSAGE_LENGTH_MAX],
        rate_limited=isinstance(error, RateLimited),
        over_dns=isinstance(error, DnsChallengeRejected),
        directory_url=settings.directory_url,
        settings_digest=_digest(settings),
    )
    if isinstance(error, OrderRejected):
        failure.check_result = _REACHED if check is None else _result(check)
    is_same_kind = applies(before, settings) and bool(before.check_result) == bool(failure.check_result)
    failure.count = before.count + 1 if is_same_kind else 1
    first, longest = REJECTED_SECONDS if failure.check_result else UNAVAILABLE_SECONDS
    seconds: float = min(first << min(failure.count - 1, 20), longest)
    if isinstance(error, RateLimited):
        seconds = max(seconds, min(error.seconds, RATE_LIMIT_SECONDS_MAX))
    failure.time.seconds = int(now)
    failure.retry_at.seconds = math.ceil(now + seconds)
    return failure


def was_over_dns(failure: pb.CertificateFailure) -> bool:
    """Whether the authority has rejected the DNS challenge. Releases up to 0.5 only say it in words."""
    return failure.over_dns or failure.message.startswith("over DNS, ")


def applies(failure: pb.CertificateFailure, settings: pb.ACMEConfig) -> bool:
    """Whether the failure's backoff still applies.

    Other settings deserve another attempt at once, except against the same authority's rate limit.
    """
    if failure.rate_limited:
        return failure.directory_url == settings.directory_url
    return bool(failure.count) and failure.settings_digest == _digest(settings)


def idle_until(failure: pb.CertificateFailure, settings: pb.ACMEConfig) -> float:
    """Returns the time before which no order is attempted, whatever a check of the name finds; else 0."""
    may_end_early = failure.check_result not in ("", _REACHED)
    return failure.retry_at.seconds if applies(failure, settings) and not may_end_early else 0


def may_order(failure: pb.CertificateFailure, settings: pb.ACMEConfig, check: NameCheck, now: float) -> bool:
    """Whether an order may be placed, once `idle_until` has passed.

    A name that has since been pointed at the swarm need not wait for the rest of the backoff.
    """
    if not applies(failure, settings) or now >= failure.retry_at.seconds or not check.problem:
        return True
    return _result(check) != failure.check_result and now >= failure.time.seconds + NEW_ADDRESS_SECONDS


def _result(check: NameCheck) -> str:
    """Returns a name check in its stored form: "reached", or the addresses that the name resolved to."""
    return " ".join(check.addresses) if check.problem else _REACHED


def _digest(settings: pb.ACMEConfig) -> str:
    return hashlib.sha256(settings.SerializeToString(deterministic=True)).hexdigest()[:16]
