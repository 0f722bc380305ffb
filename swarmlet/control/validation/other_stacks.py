"""Keeps a stack from replacing a secret or config that another stack owns and uses. Pure.

A file can give these objects a `name`. If it is deployed under two names, both stacks then declare the same
object. It stays with the first, and for the second it is like an external one.
"""

from __future__ import annotations

from collections.abc import Iterable

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.rules.routes.spec import password_secrets


def other_owner(stored: pb.SecretSpec | pb.ConfigSpec, stack: str, services: Iterable[pb.Service]) -> str:
    """Returns the stack, other than `stack`, that owns the object and still uses it; empty if none does."""
    owner = stored.labels.get(STACK_LABEL, stack)
    if owner == stack:
        return ""
    specs = (service.spec for service in services if service.spec.labels.get(STACK_LABEL) == owner)
    return owner if any(_uses(spec, stored) for spec in specs) else ""


def other_data_refusal(kind: str, name: str, owner: str) -> str:
    """Returns the error text for a stack that has other data for a secret or config of the stack `owner`."""
    return (
        f"{kind} {name} belongs to stack {owner}, which uses it with other data: give this stack's {kind} "
        f"another name, or change it for both stacks with `swarmlet {kind} update {name} FILE`"
    )


def _uses(spec: pb.ServiceSpec, stored: pb.SecretSpec | pb.ConfigSpec) -> bool:
    """Whether the service uses any version of the secret or config."""
    container = spec.task_template.container_spec
    if isinstance(stored, pb.ConfigSpec):
        return any(config.config_name == stored.name for config in container.configs)
    return stored.name in {*(secret.secret_name for secret in container.secrets), *password_secrets(spec)}
