"""The state of a Docker swarm, as one of its managers tells it."""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import cached_property

from swarmlet.cli.errors import CliError
from swarmlet.cli.migration.engine import Engine, Json

READER = "swarmlet-secret-reader"
"""The name of the temporary service that is given the secrets, and of its image."""
STOPPED_LABEL = "swarmlet.moved"
"""On a Docker service that was scaled to 0 for the move: its replicas, and the host of each slot, as JSON."""


@dataclass
class DockerSwarm:
    """Objects as the Engine API lists them."""

    nodes: list[Json]
    networks: list[Json]
    configs: list[Json]
    secrets: list[Json]
    """Their specs have "Data" once `secrets.read_secrets` has run."""
    services: list[Json]
    tasks: list[Json]

    def slots_of(self, service: Json) -> dict[int, str]:
        """Returns the hostname where each slot of a replicated service runs, or ran last."""
        if stopped := stopped_state(service):
            return {int(slot): hostname for slot, hostname in stopped["Slots"].items()}
        return self._slots.get(service["ID"], {})

    @cached_property
    def _slots(self) -> dict[str, dict[int, str]]:
        hostnames = {node["ID"]: hostname_of(node) for node in self.nodes}
        slots: dict[str, dict[int, str]] = {}
        for task in sorted(self.tasks, key=lambda task: task["CreatedAt"].rstrip("Z")):
            has_started = (task["Status"].get("ContainerStatus") or {}).get("ContainerID")
            hostname = hostnames.get(task.get("NodeID"))
            if has_started and hostname and task.get("Slot") and task["DesiredState"] != "remove":
                slots.setdefault(task["ServiceID"], {})[task["Slot"]] = hostname
        return slots


def read_swarm(manager: Engine) -> DockerSwarm:
    """Changes nothing. Raises CliError."""
    if not is_manager(manager):
        raise CliError(f"{manager.host} is not a manager of a Docker swarm")
    services = [each for each in manager.get("/services") if each["Spec"]["Name"] != READER]
    services.sort(key=lambda service: service["Spec"]["Name"])
    networks = {each["Id"]: each for each in manager.get("/networks") if each["Scope"] == "swarm"}
    # The list hides `host` and `bridge`, to which services refer by id too.
    used = {each["Target"] for service in services for each in _attachments(service["Spec"])}
    networks |= {each: manager.get(f"/networks/{each}") for each in used - networks.keys()}
    return DockerSwarm(
        nodes=manager.get("/nodes"),
        networks=sorted(networks.values(), key=lambda network: network["Name"]),
        configs=manager.get("/configs"),
        secrets=manager.get("/secrets"),
        services=services,
        tasks=manager.get("/tasks"),
    )


def is_manager(engine: Engine) -> bool:
    return bool(engine.get("/info")["Swarm"].get("ControlAvailable"))


def hostname_of(node: Json) -> str:
    return str(node.get("Description", {}).get("Hostname", node["ID"]))


def stopped_state(service: Json) -> Json | None:
    """Returns the content of STOPPED_LABEL, unless the service has been scaled up again since."""
    label = (service["Spec"].get("Labels") or {}).get(STOPPED_LABEL, "")
    is_stopped = label and not service["Spec"]["Mode"].get("Replicated", {}).get("Replicas")
    return json.loads(label) if is_stopped else None


def stop_service(manager: Engine, service: Json, slots: dict[int, str]) -> None:
    """Scales a replicated service to 0. That removes its tasks, so a label keeps what they told."""
    spec = service["Spec"]
    label = json.dumps({"Replicas": spec["Mode"]["Replicated"]["Replicas"], "Slots": slots})
    labels = {**(spec.get("Labels") or {}), STOPPED_LABEL: label}
    manager.update("services", service, {**spec, "Labels": labels, "Mode": {"Replicated": {"Replicas": 0}}})


def _attachments(spec: Json) -> list[Json]:
    return spec["TaskTemplate"].get("Networks") or spec.get("Networks") or []
