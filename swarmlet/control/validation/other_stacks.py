"""Keeps a stack from replacing a secret or config that another stack uses. Pure.

A file can give these objects a `name`. If it is deployed under two names, both stacks then declare the same
object. While both use it, it is like an external one for each of them.
"""

from collections.abc import Iterable

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.rules.routes.spec import password_secrets


def sharing_stack(
    stored: pb.SecretSpec | pb.ConfigSpec, stack: str, services: Iterable[pb.Service], *, is_named: bool
) -> str:
    """Returns another stack whose use of the object keeps `stack` from changing it; empty if there is none.

    Without a `name` in its file, an object that the stack has made is its own, whoever else uses it.
    """
    if not is_named and stored.labels.get(STACK_LABEL) == stack:
        return ""
    users = {
        service.spec.labels.get(STACK_LABEL, stack) for service in services if _uses(service.spec, stored)
    }
    return min(users - {stack}, default="")


def other_data_refusal(kind: str, name: str, other_stack: str) -> str:
    """Returns the error text for a stack that has other data for a secret or config which is shared."""
    return (
        f"{kind} {name} is shared with stack {other_stack}, which uses it with other data: give this stack's "
        f"{kind} another name, or change it for all stacks with `swarmlet {kind} update {name} FILE`"
    )


def _uses(spec: pb.ServiceSpec, stored: pb.SecretSpec | pb.ConfigSpec) -> bool:
    """Whether the service uses any version of the secret or config."""
    container = spec.task_template.container_spec
    if isinstance(stored, pb.ConfigSpec):
        return any(config.config_name == stored.name for config in container.configs)
    return stored.name in {*(secret.secret_name for secret in container.secrets), *password_secrets(spec)}
