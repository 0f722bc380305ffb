"""Says of a mount in a Compose project that its volume has no backup, by the rules for services. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from swarmlet.api import pb
from swarmlet.compose.schema import EXTENSION
from swarmlet.rules.data.backup_coverage import needs_backup


def backup_note(services: Mapping[str, Any], name: str, mount: Mapping[str, Any]) -> str:
    """Returns " (no backup)" if the mount needs a backup and no service makes one, otherwise "".

    `mount` belongs to the service `name`, and becomes a local volume.
    """
    chosen, labels = services[name].get(EXTENSION, {}), services[name].get("deploy", {}).get("labels", {})
    spec = pb.ServiceSpec(labels={key: str(value) for key, value in labels.items()})
    placement = pb.Placement(
        pin_volumes=chosen.get("pin_volumes"), sticky_volumes=chosen.get("sticky_volumes")
    )
    spec.task_template.placement.CopyFrom(placement)
    source = mount.get("source")
    if not source or mount.get("read_only") or not needs_backup(spec, mount.get("target", "")):
        return ""
    return "" if any(_saves(service, source) for service in services.values()) else " (no backup)"


def _saves(service: Mapping[str, Any], source: str) -> bool:
    policy = service.get(EXTENSION, {}).get("backup")
    is_dump = policy and (policy.get("command") or policy.get("database"))
    mounts = (each for each in service.get("volumes", ()) if not (is_dump and each.get("read_only")))
    return bool(policy) and any(each.get("source") == source for each in mounts)
