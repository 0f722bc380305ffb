"""Message texts about clocks, and about managers that refuse each other's certificates. Pure."""

from datetime import UTC, datetime
from typing import Final

from swarmlet.api import pb

SET_CLOCK_ADVICE: Final = 'Compare the clocks with "timedatectl", and set the one that is wrong.'


def moment(seconds: float) -> str:
    """Formats a Unix time like "2026-03-01 12:00 UTC"."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M} UTC"


def describe_refusal(cause: pb.RefusalCause.ValueType, clock_seconds: float, own_name: str) -> str:
    """Describes why a peer manager responds to the manager `own_name`, but a certificate is refused.

    The text follows the peer's name in a message.
    """
    clock = f"the clock of {own_name} shows {moment(clock_seconds)}"
    if cause == pb.REFUSAL_CAUSE_BY_PEER:
        return (
            f"answers, but refuses {own_name}: by its clock the certificate of {own_name} is not valid, "
            f"or its log has another reason ({clock})"
        )
    state = "has expired" if cause == pb.REFUSAL_CAUSE_EXPIRED else "is not valid yet"
    return f"answers, but its certificate {state} ({clock})"
