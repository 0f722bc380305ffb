"""Commands that create and update a service, and the state of its update."""

from __future__ import annotations

CREATE = "service create -d --no-resolve-image --name web"
UPDATE = "service update -d --no-resolve-image"


def state_of(operator):
    return operator.services()[0].update_status.state
