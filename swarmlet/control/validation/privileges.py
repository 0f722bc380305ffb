"""Privileges on hosts that services may request: the cluster's settings allow them, by default none.

Docker's services cannot request them at all. Capabilities and bind mounts are not restricted: as in
Docker, anyone who may create services is trusted with them.
"""

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.rules.services.privileges import PRIVILEGES, refusal, spec_refusal
from swarmlet.store.tables import Tables


def check_allowed(view: Tables, spec: pb.ServiceSpec) -> None:
    """Raises FailedPrecondition for a service that requests privileges which the cluster does not allow."""
    if reason := spec_refusal(view.cluster(), spec):
        raise FailedPrecondition(reason)


def check_privileges(view: Tables, requested: list[str]) -> None:
    """Raises FailedPrecondition unless the cluster allows all of these names from PRIVILEGES."""
    if reason := refusal(view.cluster(), requested):
        raise FailedPrecondition(reason)


def validate_allowed(words: list[str]) -> None:
    """Raises InvalidArgument for an unknown privilege."""
    for word in words:
        if word not in PRIVILEGES:
            raise InvalidArgument(f"unknown privilege {word!r}: known are {', '.join(PRIVILEGES)}")
