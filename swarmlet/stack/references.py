"""Replaces the names of networks, secrets and configs in a service's spec by their ids."""

from collections.abc import Mapping

from swarmlet.api import pb

type Ids = Mapping[tuple[str, str], str]
"""By the kind and the name: `("network", "shop_default")`."""


def versions_of(spec: pb.ServiceSpec) -> Ids:
    """The versions of secrets and configs that a stored spec uses."""
    container = spec.task_template.container_spec
    return {
        **{("secret", secret.secret_name): secret.secret_id for secret in container.secrets},
        **{("config", config.config_name): config.config_id for config in container.configs},
    }


def refer_by_id(spec: pb.ServiceSpec, ids: Ids) -> None:
    """Replaces the names of networks, secrets and configs with ids.

    A name without an id stands for the id, so that control's error names what is missing.
    """
    for attachment in spec.task_template.networks:
        attachment.target = ids.get(("network", attachment.target), attachment.target)
    container = spec.task_template.container_spec
    for secret in container.secrets:
        secret.secret_id = ids.get(("secret", secret.secret_name), secret.secret_name)
    for config in container.configs:
        config.config_id = ids.get(("config", config.config_name), config.config_name)
    credential = container.privileges.credential_spec
    if credential.config:
        credential.config = ids.get(("config", credential.config), credential.config)
