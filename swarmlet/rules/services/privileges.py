"""Which privileges on hosts a service requests, and which of them the cluster does not allow.

Everything that changes a service's spec checks these rules: `control` for users, and the orchestrator for
automatic rollbacks and autoscaling.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from swarmlet.api import pb

ALL_CAPABILITIES = "ALL"

PRIVILEGES: Final = ("privileged", "devices", "security-opt")


def spec_refusal(cluster: pb.Cluster | None, spec: pb.ServiceSpec) -> str:
    """Returns why the cluster refuses the privileges of the service and its `pre_start`; else empty."""
    requested = requested_privileges(spec.task_template.container_spec.privileges)
    if "privileged" not in requested and any(step.privileged for step in spec.pre_start.steps):
        requested.insert(0, "privileged")
    return refusal(cluster, requested)


def refusal(cluster: pb.Cluster | None, requested: Sequence[str]) -> str:
    """Why these names from PRIVILEGES are refused, and how to allow them; empty if all are allowed."""
    allowed = set(cluster.spec.allowed_privileges if cluster else ())
    refused = [word for word in requested if word not in allowed]
    if not refused:
        return ""
    needed = ",".join(word for word in PRIVILEGES if word in allowed or word in refused)
    return (
        f"this cluster does not allow services these privileges: {', '.join(refused)}. "
        f'Allow them with "swarmlet swarm update --allow {needed}"'
    )


def requested_privileges(privileges: pb.Privileges) -> list[str]:
    """The names from PRIVILEGES that a container with this spec needs."""
    loosened = (
        privileges.seccomp.mode not in ("", "default")
        or privileges.apparmor.mode not in ("", "default")
        or privileges.selinux_context != pb.SELinuxContext()
        or privileges.unconfined_system_paths
    )
    needed = {
        "privileged": privileges.privileged,
        "devices": bool(privileges.devices or privileges.device_requests),
        "security-opt": loosened,
    }
    return [word for word in PRIVILEGES if needed[word]]


def capabilities(names: Iterable[str]) -> set[str]:
    """Returns the names as the kernel writes them, with CAP_ in front; only ALL if that is among them."""
    normal = {name.strip().upper() for name in names}
    normal = {
        name if name in (ALL_CAPABILITIES, "RESET") or name.startswith("CAP_") else f"CAP_{name}"
        for name in normal
    }
    return {ALL_CAPABILITIES} if ALL_CAPABILITIES in normal else normal
