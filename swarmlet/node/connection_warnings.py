"""Warnings on a node that cannot reach its swarm."""

from collections.abc import Sequence
from datetime import datetime

from swarmlet.ca.identity import Identity
from swarmlet.control.serving.quorum_errors import span
from swarmlet.runtime.docker.config import OWNER_LABEL


def certificate_remedy(identity: Identity, now: datetime, refusal: str = "") -> str:
    """Returns advice for a node whose certificate is not valid `now`; empty if it is valid.

    `refusal` is the leader's reason for not renewing it, if it has given one.
    """
    if identity.is_valid(now):
        return ""
    clock = f"the clock of this machine shows {now:%Y-%m-%d %H:%M %Z}"
    if now < identity.not_before:
        return (
            f"The certificate of this node is not valid before {identity.not_before}, and {clock}. "
            "If the clock is wrong, set it: the node then returns by itself."
        )
    text = f"The certificate of this node expired at {identity.not_after}, and {clock}. "
    if refusal:
        return f"{text}The leader does not renew it: {refusal}."
    return (
        f"{text}If the clock is wrong, set it: the node then returns by itself. Otherwise it asks the "
        "managers for a new one, as soon as it reaches their leader."
    )


def containers_left_warning(node_id: str, reason: str) -> str:
    """Returns the warning that containers remain, since the engine failed when the node left its swarm."""
    return (
        f"the engine has failed ({reason}), so the swarm's containers were not removed. When it works "
        f"again, run: docker rm --force $(docker ps -aq --filter label={OWNER_LABEL}={node_id})"
    )


def no_response(managers: Sequence[str], seconds: float, now: datetime) -> str:
    """Returns the warning for a worker that has not reached the leader for `seconds`."""
    return (
        f"This node has not reached the leader of its swarm for {span(seconds)} "
        f"(managers tried: {', '.join(managers)}). Its tasks keep running, and it keeps trying. "
        '"swarmlet node ls" on a manager tells whether a majority of the managers is lost, and how to '
        'recover. If other nodes are the managers now, run the command of "swarmlet swarm join-token worker" '
        "here: this node keeps its id. Otherwise check the network, and this machine's clock, which shows "
        f"{now:%Y-%m-%d %H:%M %Z}."
    )


def promotion_warning(error: str) -> str:
    """Returns the warning for a promoted node that has no vote yet. `error` says why, if that is known."""
    if not error:
        return "This node has been promoted, and is becoming a manager."
    return f"This node has been promoted, but cannot become a manager: {error}. It keeps trying."
