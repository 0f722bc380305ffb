"""Refuses an action if its objects are no longer as the user saw them.

A request's "seen" maps the id of each object to the "specVersion" of its row. A request without it applies
to the present state.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.monitoring.rows import Changeable, spec_version


def versions_of(objects: Iterable[Changeable]) -> dict[str, str]:
    return {value.id: spec_version(value) for value in objects}


def require_seen(body: Mapping[str, Any], subject: str, versions: dict[str, str]) -> None:
    """Raises FailedPrecondition if the user saw other objects or versions. `subject` names them."""
    seen_versions = body.get("seen", versions)
    if not isinstance(seen_versions, dict):
        raise InvalidArgument("seen: expected an object")
    if seen_versions != versions:
        raise FailedPrecondition(
            f"{subject} has changed since you saw it, so this was not done. Go back and look at it again."
        )
