"""Finds the keys of merged files that have no effect where they stand, although they have one elsewhere.

Each finding is the key's path and the text of a warning. Keys that a swarm never uses are in the schemas.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from swarmlet.compose import EXTENSION, host_settings
from swarmlet.compose.yaml_loader import KeyPath

type Findings = Iterator[tuple[KeyPath, str]]

_ORIGINS = ("content", "environment", "file")
"""The sources of a secret's or config's data; the first that is given wins."""
_CONDITIONS = {"always": "any", "unless-stopped": "any", "no": "none", "false": "none"}
"""For the values of `restart`, the conditions of a restart policy, where they differ."""


def unused_keys(content: Mapping[str, Any]) -> Findings:
    """Yields a path and a warning for each key that has no effect, in stacks and projects alike."""
    for name, service in content.get("services", {}).items():
        for finder in (_unused_service_keys, _unused_mount_keys, _unused_build_keys):
            yield from ((("services", name, *path), text) for path, text in finder(service))
    for section in ("networks", "secrets", "configs"):
        for name, declared in content.get(section, {}).items():
            yield from (((section, name, *path), text) for path, text in _unused_declaration_keys(declared))


def unused_in_stack(content: Mapping[str, Any]) -> Findings:
    """Yields a path and a warning for each key that only `compose up` uses."""
    for name, service in content.get("services", {}).items():
        for other, dependency in service.get("depends_on", {}).items():
            if dependency.get("restart"):
                yield (
                    ("services", name, "depends_on", other, "restart"),
                    'restart below depends_on is not used in a stack: "swarmlet compose up" carries it out',
                )


def _unused_service_keys(service: Mapping[str, Any]) -> Findings:
    deploy = service.get("deploy", {})
    if "restart" in service and "restart_policy" in deploy:
        word = service["restart"].partition(":")[0]
        if _CONDITIONS.get(word, word) != deploy["restart_policy"].get("condition", "any"):
            yield ("restart",), "restart is not used: deploy.restart_policy wins"
    if "cpu_period" in service and "cpu_quota" not in service:
        yield ("cpu_period",), "cpu_period is not used without cpu_quota"
    if "cpu_quota" in service and "cpus" in deploy.get("resources", {}).get("limits", {}):
        yield ("cpu_quota",), "cpu_quota is not used: cpus wins"
    for key in ("update_config", "rollback_config"):
        if deploy.get(key, {}).get("monitor") == "0s":
            yield ("deploy", key, "monitor"), "monitor: 0s is not used, as in Docker: write 1ms"
    for key, value in service.get(EXTENSION, {}).items():
        if key in host_settings.FIELDS and service.get(key, value) != value:
            yield (key,), f"{key} is not used: {EXTENSION}.{key} wins"


def _unused_mount_keys(service: Mapping[str, Any]) -> Findings:
    for mount in service.get("volumes", ()):
        if mount["type"] == "volume" and not mount.get("source"):
            for key in sorted(mount.get("volume", {}).keys() & {"nocopy", "subpath"}):
                yield ("volumes",), f"{key} is not used for a volume without a name"
        if mount["type"] != "bind":
            for key in mount.get(EXTENSION, ()):
                yield ("volumes",), f"{key} is not used for a mount of type {mount['type']}"


def _unused_build_keys(service: Mapping[str, Any]) -> Findings:
    build = service.get("build", {})
    for key in ("provenance", "sbom"):
        if build.get(key, "false") != "false":
            yield ("build", key), f"{key} is not used: images go to the nodes without attestations"
    if "dockerfile" in build and "dockerfile_inline" in build:
        yield ("build", "dockerfile"), "dockerfile is not used: dockerfile_inline wins"
    for secret in build.get("secrets", ()):
        for key in sorted(secret.keys() - {"source", "target", *_ORIGINS}):
            yield ("build", "secrets"), f"{key} is not used for a secret of a build"


def _unused_declaration_keys(declared: Mapping[str, Any]) -> Findings:
    if declared.get("external"):
        for key in sorted(declared.keys() - {"external", "name"}):
            yield (key,), f"{key} is not used: what is external stays as it is"
        return
    origins = [key for key in _ORIGINS if key in declared]
    for key in origins[1:]:
        yield (key,), f"{key} is not used: {origins[0]} wins"
    if origins and "driver_opts" in declared and "driver" not in declared:
        yield ("driver_opts",), "driver_opts is not used without a driver"
