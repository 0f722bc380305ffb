"""Rewrites one service of a Compose project as the service of a stack that behaves the same."""

import posixpath
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

from swarmlet.api import pb
from swarmlet.api.architectures import kernel_architectures
from swarmlet.compose import RESTART_WITH_LABEL, host_settings
from swarmlet.compose.project import Project
from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.service import DEFAULT_NETWORK
from swarmlet.compose.up.kinds import LOCAL, Mount
from swarmlet.compose.up.names import service_name
from swarmlet.rules.data.project_files import PART_BYTES, is_folder
from swarmlet.rules.data.writers import set_default_writer
from swarmlet.util.quantities import parse_bytes

ENGINE_SOCKET = "/var/run/docker.sock"
_CPU_PERIOD = 100_000
"""The default `cpu_period`, in microseconds."""
_PERMISSION_KEYS = ("uid", "gid", "mode")
_TMPFS_DEFAULTS = ("rw", "noexec", "nosuid", "nodev")


def own_mounts(project: Project, name: str) -> list[Mount]:
    """The service's `volumes`, with the mounts that its other keys stand for. Records errors."""
    service = project.section("services")[name]
    implied: list[Mount] = []
    if "shm_size" in service:
        implied.append({"type": "tmpfs", "target": "/dev/shm", "tmpfs": {"size": service["shm_size"]}})
    if service.get("use_api_socket"):
        implied.append({"type": "bind", "source": ENGINE_SOCKET, "target": ENGINE_SOCKET})
    for text in service.get("tmpfs", ()):
        try:
            implied.append(_tmpfs(text, project.findings.ignored))
        except ValueError as error:
            project.refuse(("services", name, "tmpfs"), f"service {name}: invalid tmpfs {text}: {error}")
    for kind, directory in (("configs", "/"), ("secrets", "/run/secrets")):
        for reference in service.get(kind, ()):
            if source := mounted_file(project, kind, reference):
                target = posixpath.join(directory, reference.get("target") or reference["source"])
                project.findings.ignored.update(
                    f"{kind}.{key}" for key in reference.keys() & _PERMISSION_KEYS
                )
                implied.append(
                    {"type": "bind", "source": source, "target": target, "read_only": True, LOCAL: True}
                )
    for mount in service.get("volumes", ()):
        if mount["type"] == "image":
            text = f"service {name}: a swarm cannot mount an image: copy its files in a Dockerfile"
            project.refuse(("services", name, "volumes"), text)
        else:
            # Compose ignores the options of other types.
            others = {"bind", "volume", "tmpfs"} - {mount["type"]}
            implied.append({key: value for key, value in mount.items() if key not in others})
    return by_target(implied)


def mounted_file(project: Project, kind: str, reference: Mapping[str, Any]) -> str:
    """The file of a secret or config if it must be sent as a mount; else empty.

    Compose mounts these files, so they may be empty; those of configs also large, executable, or folders.
    """
    file: str = project.section(kind).get(reference["source"], {}).get("file", "")
    try:
        file_status = Path(file).stat()
    except OSError:
        return ""
    is_empty = stat.S_ISREG(file_status.st_mode) and not file_status.st_size
    is_special = kind == "configs" and (file_status.st_mode & 0o111 or file_status.st_size > PART_BYTES)
    return file if (is_empty or is_special) and EXTENSION not in reference else ""


def by_target(mounts: Sequence[Mount]) -> list[Mount]:
    """The last mount for each target."""
    return [*{mount.get("target"): mount for mount in mounts}.values()]


def _tmpfs(text: str, ignored: set[str]) -> Mount:
    """Parses `PATH[:OPTIONS]` as a tmpfs mount. Raises ValueError."""
    target, _, option_text = text.partition(":")
    options = dict(option.partition("=")[::2] for option in option_text.split(",") if option)
    tmpfs: dict[str, Any] = {"exec": options.pop("exec", None) is not None}
    if not options.get("size", "%").endswith("%"):
        tmpfs["size"] = str(parse_bytes(options.pop("size")))
    # Without its owner, the mode could keep the program out; the default lets everybody write.
    if "mode" in options and options.get("uid", "0") == options.get("gid", "0") == "0":
        tmpfs["mode"] = int(options.pop("mode"), 8)
    read_only = options.pop("ro", None) is not None
    ignored.update(f"tmpfs.{option}" for option in options.keys() - _TMPFS_DEFAULTS)
    return {"type": "tmpfs", "target": posixpath.normpath(target), "read_only": read_only, "tmpfs": tmpfs}


def as_stack_service(
    project: Project, name: str, links: Iterable[str], *, must_complete: bool
) -> dict[str, Any]:
    """Rewrites a Compose service, except its mounts, in a stack's keys. `complete_spec` adds the rest.

    `links` are those of all services, which may give this one aliases.
    """
    service: dict[str, Any] = deepcopy(project.section("services")[name])
    deploy, extension = service.setdefault("deploy", {}), service.get(EXTENSION, {})
    service |= {key: extension.pop(key) for key in extension.keys() & host_settings.FIELDS.keys()}
    # A job is not restarted, and a change of its labels would run it.
    if (others := restarting_dependencies(project.stack, service)) and not deploy.get("mode", "").endswith(
        "-job"
    ):
        deploy["labels"] = {**deploy.get("labels", {}), RESTART_WITH_LABEL: ",".join(others)}
    for owner in (service, *service.get("pre_start", ()), *extension.get("pre_start", ())):
        owner["environment"] = {
            # Compose has no templates.
            key: value and value.replace("{{", '{{"{{"}}')
            for key, value in owner.get("environment", {}).items()
        }
    for kind in ("configs", "secrets"):
        unique = {
            reference.get("target") or reference["source"]: reference for reference in service.get(kind, ())
        }
        service[kind] = [
            reference for reference in unique.values() if not mounted_file(project, kind, reference)
        ]
    if service.get("entrypoint") == []:
        service["entrypoint"] = [""]
    if service.get("healthcheck", {}).get("disable"):
        service["healthcheck"] = {"disable": True}
    if "restart_policy" not in deploy:
        if service.get("restart") in ("no", "false"):
            deploy["restart_policy"] = {"condition": "none"}
        elif "restart" not in service:
            # A program that is done stays so, as in Compose; one that has lost its node must come back.
            deploy["restart_policy"] = {"condition": "none" if must_complete else "on-failure"}
    if service.get("cpu_quota", 0) > 0:
        cpus = service["cpu_quota"] / (service.get("cpu_period") or _CPU_PERIOD)
        deploy.setdefault("resources", {}).setdefault("limits", {}).setdefault("cpus", f"{cpus:.3f}")
    architecture = "".join(service.get("platform", "").split("/")[1:2])
    # Nodes with 32 bits report one of several names.
    if architecture not in ("", "arm", "386"):
        constraint = f"node.platform.arch=={kernel_architectures(architecture)[0]}"
        deploy.setdefault("placement", {}).setdefault("constraints", []).append(constraint)
    elif "platform" in service and "build" not in service:
        project.findings.ignored.add("platform")
    if service.get("pull_policy") == "always" and "image" in service:
        service.pop("build", None)
    _set_networks(project, name, service, links)
    _set_ports(service, project.findings.ignored)
    return service


def restarting_dependencies(stack: str, service: Mapping[str, Any]) -> list[str]:
    """The names in the swarm of the service's dependencies that have `restart: true`."""
    dependencies = service.get("depends_on", {})
    return sorted(service_name(stack, key) for key in dependencies if dependencies[key].get("restart"))


def network_of_mode(mode: str) -> str:
    """Returns the key of the external network for a `network_mode`. It cannot clash with a file's keys."""
    return f"/{mode}"


def _set_networks(project: Project, name: str, service: dict[str, Any], links: Iterable[str]) -> None:
    """Translates `network_mode` to a network, or else adds the container's name and links as aliases."""
    mode = service.get("network_mode", DEFAULT_NETWORK)
    if mode != DEFAULT_NETWORK:
        if "networks" in service:
            text = f"service {name} declares mutually exclusive `network_mode` and `networks`"
            project.refuse(("services", name, "network_mode"), text)
        service["networks"] = {network_of_mode(mode): None}
        project.findings.ignored.update(service.keys() & {"container_name"})
        if mode in ("host", "none") and service.pop("ports", None):
            project.warn(("services", name, "ports"), f"ports are not published with network_mode: {mode}")
        elif mode == "bridge":
            service["ports"] = [{**port, "mode": "host"} for port in service.get("ports", ())]
        return
    aliases = [service.get("container_name") or f"{project.stack}-{name}-1", *_link_names(links, name)]
    networks = service["networks"] = service.get("networks") or {DEFAULT_NETWORK: None}
    for key, settings in networks.items():
        if project.name_of("networks", key) not in ("bridge", "host", "none"):
            every = dict.fromkeys([*(settings or {}).get("aliases", ()), *aliases])
            networks[key] = {**(settings or {}), "aliases": [alias for alias in every if alias != name]}


def _set_ports(service: dict[str, Any], ignored: set[str]) -> None:
    """Adapts the service's ports to the routing mesh.

    The routing mesh publishes a port once, on one address or on all, and needs a virtual address.
    """
    ports: list[dict[str, Any]] = []
    routed: dict[tuple[int, int, str], dict[str, Any]] = {}
    for port in service.get("ports", ()):
        key = (port.get("published", 0), port.get("target", 0), port.get("protocol", "tcp"))
        first = port if port.get("mode") == "host" else routed.setdefault(key, port)
        if first is port:
            ports.append(port)
        elif {first.get("host_ip"), port.get("host_ip")} & {None, "0.0.0.0", "::"}:
            first.pop("host_ip", None)
        elif (":" in first["host_ip"]) == (":" in port["host_ip"]):
            # Validation refuses this, and names the remedy.
            ports.append(port)
        else:
            ignored.add(f"ports.host_ip {port['host_ip']}")
    service["ports"] = ports
    if routed and service["deploy"].pop("endpoint_mode", None) == "dnsrr":
        ignored.add("deploy.endpoint_mode")


def _link_names(links: Iterable[str], name: str) -> Iterator[str]:
    """Yields the aliases that `links` give to the named service."""
    for link in links:
        other, _, alias = link.partition(":")
        if other == name and alias:
            yield alias


def complete_spec(project: Project, name: str, spec: pb.ServiceSpec, original: Mapping[str, Any]) -> None:
    """Adds to the spec of a rewritten service what the file of a stack cannot say. Records errors.

    `original` is the service before it was rewritten.
    """
    service = project.section("services")[name]
    requests = service["deploy"].get("resources", {}).get("reservations", {}).get("devices", ())
    if service.get("runtime") == "nvidia" and not (requests or service.get("gpus")):
        requests = [{"driver": "nvidia", "capabilities": ["gpu"]}]
    try:
        host_settings.set_host_settings(spec, service, project.read_relative, requests)
    except ValueError as error:
        project.refuse(("services", name), f"service {name}: {error}")
    written = {mount.get("target"): mount for mount in service["volumes"]}
    for mount in spec.task_template.container_spec.mounts:
        _set_mount_options(written.get(mount.target or None, {}), mount, project.findings.ignored)
    for entry in original.get("volumes", ()):
        written_mount = written.get(entry.get("target"), {})
        is_sent = entry["type"] == "bind" and written_mount.get("type") != "bind"
        project.findings.ignored.update(_lost_bind_options(entry) if is_sent else ())
        # A volume that binds a folder of the project becomes a mount of that whole folder.
        if "subpath" in entry.get("volume", {}).keys() - written_mount.get("volume", {}).keys():
            project.findings.ignored.add("volumes.volume.subpath")
    _set_rollout(service, spec)


def _lost_bind_options(mount: Mount) -> Iterator[str]:
    """Yields the keys that mean nothing for a path of the project, which becomes a volume or a copy."""
    for key in ("bind", EXTENSION):
        options = mount.get(key, {}).items()
        yield from (f"volumes.{key}.{name}" for name, value in options if value is not True)
    if "consistency" in mount:
        yield "volumes.consistency"


def _set_mount_options(written: Mount, mount: pb.Mount, ignored: set[str]) -> None:
    if mount.type == pb.MOUNT_TYPE_BIND:
        bind = {"create_host_path": True, **written.get("bind", {}), **written.get(EXTENSION, {})}
        host_settings.set_bind_options(mount, bind)
        if "selinux" in bind:
            ignored.add("volumes.bind.selinux")
    elif labels := written.get("volume", {}).get("labels"):
        mount.volume_options.labels.update(labels)
    elif written.get("tmpfs", {}).get("exec"):
        mount.tmpfs_options.options.add(words=["exec"])


def _set_rollout(service: Mapping[str, Any], spec: pb.ServiceSpec) -> None:
    """Sets defaults: start-first updates for a stateless service with routes, else pinned volumes.

    The swarm pins an image's volume of the former once a task writes there: see `store.unnamed_volumes`.
    A replicated service that writes to volumes also gets `single_writer`, if its spec allows that. Explicit
    settings are kept.
    """
    task, extension = spec.task_template, service.get(EXTENSION, {})
    # The swarm protects a folder with the project's files once a task has written to it.
    mounts = [mount for mount in task.container_spec.mounts if not is_folder(mount)]
    has_disk = any(
        mount.type == pb.MOUNT_TYPE_VOLUME or (mount.type == pb.MOUNT_TYPE_BIND and not mount.read_only)
        for mount in mounts
    )
    uses_host = "network_mode" in service or any(
        port.publish_mode == pb.PUBLISH_MODE_HOST for port in spec.endpoint_spec.ports
    )
    is_replicated = spec.mode.HasField("replicated")
    if (
        is_replicated
        and spec.endpoint_spec.routes
        and not (has_disk or uses_host or extension.get("pin_volumes"))
    ):
        for key in ("update_config", "rollback_config"):
            if "order" not in service["deploy"].get(key, {}):
                if not spec.HasField(key):
                    getattr(spec, key).parallelism = 1
                getattr(spec, key).order = pb.UPDATE_ORDER_START_FIRST
    elif not task.placement.HasField("pin_volumes") and not task.placement.sticky_volumes:
        # Also without mounts: Compose keeps the volumes that an image declares.
        task.placement.pin_volumes = True
    set_default_writer(spec)
