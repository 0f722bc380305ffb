"""The note that a volume in a Compose project has no backup, decided as for deployed services. Pure."""

from collections.abc import Mapping
from typing import Any

from swarmlet.api import pb
from swarmlet.compose.schema import EXTENSION
from swarmlet.rules.data.service_data import needs_backup


def backup_note(services: Mapping[str, Any], name: str, mount: Mapping[str, Any]) -> str:
    """Returns " (no backup)" if the mount needs a backup and no service makes one, otherwise "".

    `mount` belongs to the service `name`, and becomes a local volume.
    """
    extension, labels = services[name].get(EXTENSION, {}), services[name].get("deploy", {}).get("labels", {})
    spec = pb.ServiceSpec(labels={key: str(value) for key, value in labels.items()})
    placement = pb.Placement(
        pin_volumes=extension.get("pin_volumes"), sticky_volumes=extension.get("sticky_volumes")
    )
    spec.task_template.placement.CopyFrom(placement)
    source = mount.get("source")
    if not source or mount.get("read_only") or not needs_backup(spec, mount.get("target", "")):
        return ""
    return "" if any(_backs_up(service, source) for service in services.values()) else " (no backup)"


def _backs_up(service: Mapping[str, Any], source: str) -> bool:
    """Whether the service's backup policy covers the volume. A dump does not cover read-only mounts."""
    policy = service.get(EXTENSION, {}).get("backup")
    is_dump = policy and (policy.get("command") or policy.get("database"))
    mounts = (mount for mount in service.get("volumes", ()) if not (is_dump and mount.get("read_only")))
    return bool(policy) and any(mount.get("source") == source for mount in mounts)
