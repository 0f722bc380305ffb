"""The state of a Docker swarm, as one of its managers tells it."""

import json
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from urllib.parse import quote

from swarmlet.client.errors import CliError
from swarmlet.migration.engine import Engine, EngineError, Json

READER = "swarmlet-secret-reader"
"""The name of the temporary service that is given the secrets, and of its image."""
STOPPED_LABEL = "swarmlet.moved"
"""On a Docker service that was scaled to 0 for the move: its replicas, and the host of each slot, as JSON."""
DAEMON_FILE = "/etc/docker/daemon.json"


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
    has_autolock: bool = False
    has_userland_proxy: bool = True
    """As on the manager."""
    image_volumes: dict[str, list[str]] = field(default_factory=dict)
    """The paths that images declare as volumes; only of the images that the manager has."""

    def slots_of(self, service: Json) -> dict[int, str]:
        """Returns the hostname where each slot of a replicated service runs, or ran last."""
        if stopped := stopped_state(service):
            return {int(slot): hostname for slot, hostname in stopped["Slots"].items()}
        hostnames = {node["ID"]: hostname_of(node) for node in self.nodes}
        latest = self._latest_tasks.get(service["ID"], {})
        return {
            slot: hostnames[task["NodeID"]] for slot, task in latest.items() if task["NodeID"] in hostnames
        }

    def hosts_of(self, service: Json) -> set[str]:
        """Returns the hosts where a task of the service has had a container."""
        ids = {
            task["NodeID"] for task in self.tasks if task["ServiceID"] == service["ID"] and _has_started(task)
        }
        return {hostname_of(node) for node in self.nodes if node["ID"] in ids}

    def replicas_of(self, service: Json) -> int:
        """Returns how many tasks a replicated service should get: none if all have ended for good."""
        if stopped := stopped_state(service):
            return int(stopped["Replicas"])
        spec, latest = service["Spec"], self._latest_tasks.get(service["ID"], {})
        condition = (spec["TaskTemplate"].get("RestartPolicy") or {}).get("Condition")
        states = {task["Status"].get("State") for task in latest.values()}
        is_done = condition in ("none", "on-failure") and states == {"complete"}
        return 0 if is_done else int(spec["Mode"]["Replicated"]["Replicas"])

    @cached_property
    def _latest_tasks(self) -> dict[str, dict[int, Json]]:
        """By service and slot, the task that runs, or else the latest that got a container."""
        latest: dict[str, dict[int, Json]] = {}
        for task in sorted(self.tasks, key=lambda task: (_is_running(task), task["CreatedAt"].rstrip("Z"))):
            if _has_started(task) and task.get("Slot") and task["DesiredState"] != "remove":
                latest.setdefault(task["ServiceID"], {})[task["Slot"]] = task
        return latest


def read_swarm(manager: Engine) -> DockerSwarm:
    """Reads the objects of a Docker swarm, and changes nothing. Raises CliError."""
    if not is_manager(manager):
        raise CliError(f"{manager.host} is not a manager of a Docker swarm")
    services = [service for service in manager.get("/services") if service["Spec"]["Name"] != READER]
    services.sort(key=lambda service: service["Spec"]["Name"])
    networks = {network["Id"]: network for network in manager.get("/networks") if network["Scope"] == "swarm"}
    # The list hides `host` and `bridge`, to which services refer by id too.
    used = {
        attachment["Target"] for service in services for attachment in _network_attachments(service["Spec"])
    }
    networks |= {network_id: manager.get(f"/networks/{network_id}") for network_id in used - networks.keys()}
    image_volumes = {}
    containers = (service["Spec"]["TaskTemplate"].get("ContainerSpec") for service in services)
    for image in {container["Image"] for container in containers if container}:
        with suppress(EngineError):
            config = manager.get(f"/images/{quote(image, safe='/:@')}/json").get("Config") or {}
            image_volumes[image] = sorted(config.get("Volumes") or ())
    return DockerSwarm(
        image_volumes=image_volumes,
        nodes=manager.get("/nodes"),
        networks=sorted(networks.values(), key=lambda network: network["Name"]),
        configs=manager.get("/configs"),
        secrets=manager.get("/secrets"),
        services=services,
        tasks=manager.get("/tasks"),
        has_userland_proxy=_has_userland_proxy(manager),
        has_autolock=manager.get("/swarm")["Spec"].get("EncryptionConfig", {}).get("AutoLockManagers", False),
    )


def attached_containers(manager: Engine, swarm: DockerSwarm) -> list[tuple[str, str, str]]:
    """Returns host, short id and network of each container outside of services that is on an overlay.

    A manager knows those of all hosts, as tasks that it lists only on request. Raises CliError.
    """
    hostnames = {node["ID"]: hostname_of(node) for node in swarm.nodes}
    tasks = manager.get(f"/tasks?filters={quote(json.dumps({'runtime': ['attachment']}))}")
    return sorted(
        (hostnames[task["NodeID"]], container["ContainerID"][:12], attachment["Network"]["Spec"]["Name"])
        for task in tasks
        if (container := task.get("Spec", {}).get("NetworkAttachmentSpec"))
        and task["NodeID"] in hostnames
        and _is_running(task)
        for attachment in task.get("NetworksAttachments") or ()
    )


def is_manager(engine: Engine) -> bool:
    return bool(engine.get("/info")["Swarm"].get("ControlAvailable"))


def hostname_of(node: Json) -> str:
    return str(node.get("Description", {}).get("Hostname", node["ID"]))


def stopped_state(service: Json) -> Json | None:
    """Returns the saved replicas and slots of a service that the move has stopped; None for any other."""
    label = (service["Spec"].get("Labels") or {}).get(STOPPED_LABEL, "")
    is_stopped = label and not service["Spec"]["Mode"].get("Replicated", {}).get("Replicas")
    return json.loads(label) if is_stopped else None


def stop_service(manager: Engine, swarm: DockerSwarm, service_id: str) -> None:
    """Scales a replicated service to 0. That removes its tasks, so a label saves its replicas and hosts."""
    service = manager.get(f"/services/{service_id}")
    spec = service["Spec"]
    label = json.dumps({"Replicas": swarm.replicas_of(service), "Slots": swarm.slots_of(service)})
    labels = {**(spec.get("Labels") or {}), STOPPED_LABEL: label}
    manager.update("services", service, {**spec, "Labels": labels, "Mode": {"Replicated": {"Replicas": 0}}})


def _has_userland_proxy(engine: Engine) -> bool:
    """Whether the engine's file and flags leave its userland proxy on. Its API does not say."""
    script = 'for pid in $(pidof dockerd); do cat "/proc/$pid/cmdline" || :; done'
    if b"--userland-proxy=false" in engine.shell(script).split(b"\0"):
        return False
    # The engine accepts a file that has only white space.
    with suppress(ValueError):
        return (engine.read_file(DAEMON_FILE) or {}).get("userland-proxy") is not False
    return True


def _has_started(task: Json) -> bool:
    return bool((task["Status"].get("ContainerStatus") or {}).get("ContainerID"))


def _is_running(task: Json) -> bool:
    return bool(task["Status"].get("State") == task["DesiredState"] == "running")


def _network_attachments(spec: Json) -> list[Json]:
    return spec["TaskTemplate"].get("Networks") or spec.get("Networks") or []
