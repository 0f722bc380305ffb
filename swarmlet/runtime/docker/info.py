"""Reads an engine's description: its restrictions on containers, its drivers and its generic resources."""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine

_REMAPPED_ROOT = re.compile(r"/(\d+)\.(\d+)/?$")
_KINDS: Final = {"volumedriver": "Volume", "networkdriver": "Network", "logdriver": "Log"}
"""As the engine's own description names them; other capabilities keep their names, as in Docker swarm."""

_log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class Confinement:
    """Restrictions that the files bound into containers from this host must allow for."""

    root_ids: tuple[int, int] = (0, 0)
    """The (uid, gid) on this host of a container's root; other ids are counted from there."""
    has_labels: bool = False
    """Whether containers can only read files with their SELinux label."""


def confinement_of(info: Mapping[str, Any]) -> Confinement:
    """Reads user namespace remapping and SELinux labelling from the engine's info."""
    options = [str(option).split(",")[0] for option in info.get("SecurityOptions") or ()]
    # With `userns-remap`, the name of the engine's data directory ends in UID.GID.
    remapped = _REMAPPED_ROOT.search(str(info.get("DockerRootDir", "")))
    root_ids = (0, 0)
    if "name=userns" in options and remapped is not None:
        root_ids = int(remapped[1]), int(remapped[2])
    return Confinement(root_ids, "name=selinux" in options)


async def managed_plugins(engine: Engine) -> list[Mapping[str, Any]]:
    """Plugins from `docker plugin install`, which the engine's description leaves out."""
    try:
        return list(await engine.call(APIClient.plugins))
    except EngineRefused as error:
        # Not every engine with Docker's API has this list.
        _log.debug("the engine does not list its plugins", reason=str(error))
        return []


def described(info: Mapping[str, Any], managed: Iterable[Mapping[str, Any]]) -> list[pb.PluginDescription]:
    """All drivers that tasks can use, from the engine's description and its list of plugins."""
    drivers = {(kind, name) for kind, names in (info.get("Plugins") or {}).items() for name in names or ()}
    for plugin in managed:
        if not plugin.get("Enabled"):
            continue
        for interface in ((plugin.get("Config") or {}).get("Interface") or {}).get("Types") or ():
            prefix, _, capability = str(interface).partition("/")[0].partition(".")
            if prefix == "docker":
                drivers.add((_KINDS.get(capability, capability), str(plugin["Name"])))
    return [pb.PluginDescription(type=kind, name=name) for kind, name in sorted(drivers)]


def reported_by_engine(resources: Iterable[Mapping[str, Any]]) -> Iterator[pb.GenericResource]:
    """The GenericResources in an engine's info: dockerd's `--node-generic-resource`."""
    for resource in resources:
        if named := resource.get("NamedResourceSpec"):
            yield pb.GenericResource(named=pb.NamedGenericResource(kind=named["Kind"], value=named["Value"]))
        elif discrete := resource.get("DiscreteResourceSpec"):
            kind, value = discrete["Kind"], discrete["Value"]
            yield pb.GenericResource(discrete=pb.DiscreteGenericResource(kind=kind, value=value))
