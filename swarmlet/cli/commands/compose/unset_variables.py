"""Finds the variables that are not set on this computer, although deployed services have values for them.

With Docker Compose, `.env` lies on the server. Here every checkout needs it, and a fresh clone would replace
production's passwords by empty texts. So each deployment records which variables had a value. One that is
not set now is lost to a service if giving it a value would change anything about that service.
"""

import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.cli.commands.compose import project
from swarmlet.client.client import Client
from swarmlet.client.errors import DaemonError
from swarmlet.client.stack_client import cluster_of, result_of
from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.service import DEFAULT_NETWORK
from swarmlet.compose.up.loading.reader import Application
from swarmlet.compose.up.names import service_name
from swarmlet.stack.history import read_histories

_MARK = "81726354{:04}"
"""The placeholder for the variable with that index. Digits are valid in most places."""
_MARKS = re.compile(r"81726354(\d{4})")
_SECTIONS = ("configs", "networks", "secrets", "volumes")


class LostVariables(NamedTuple):
    emptied: list[str]
    defaulted: dict[str, set[str]]
    """By service key, the variables that fall back to a default, which may equal their deployed value."""


def set_variables(application: Application) -> list[str]:
    """Returns the names of the interpolated variables that have a value, which a deployment records."""
    lookups = application.project.variables.lookups
    return sorted(lookups.filled - lookups.unset)


def lost_variables(
    client: Client, application: Application, keys: Collection[str], services: Sequence[pb.Service]
) -> LostVariables:
    """Returns the variables that the services `keys` were deployed with, and that are unset now.

    Raises SwarmletError and CliError.
    """
    stack, lookups = application.origin.name, application.project.variables.lookups
    specs = {service.spec.name: service.spec for service in services}
    deployed = {key: specs[service_name(stack, key)] for key in keys if service_name(stack, key) in specs}
    if not lookups.unset or not deployed:
        return LostVariables([], {})
    records = _recorded_variables(client, stack)
    recorded = {key: records[spec.name] for key, spec in deployed.items() if spec.name in records}
    unrecorded = {key: spec for key, spec in deployed.items() if key not in recorded}
    emptied = _seen_in_specs(client, unrecorded, sorted(lookups.without_default))
    defaulted: dict[str, set[str]] = {}
    suspects = lookups.unset.intersection(name for names in recorded.values() for name in names)
    present = _definitions(recorded, {}) if suspects else {}
    for name in suspects:
        marked = _definitions(recorded, {name: _MARK.format(0)})
        for key in (key for key in recorded if name in recorded[key] and marked.get(key) != present.get(key)):
            (emptied if name in lookups.without_default else defaulted.setdefault(key, set())).add(name)
    return LostVariables(sorted(emptied), defaulted)


def _recorded_variables(client: Client, stack: str) -> dict[str, Collection[str]]:
    """By service, the variables that had a value, if a deployment has recorded them."""
    names_by_service: dict[str, Collection[str]] = {}
    # A swarm of an old feature level has no history.
    with suppress(FailedPrecondition, DaemonError):
        for name, history in result_of(read_histories(cluster_of(client), stack)).items():
            for deployment in (revision.deployment for revision in reversed(history.deployments)):
                if deployment.HasField("variables"):
                    names_by_service[name] = deployment.variables.names
            # The service has those of the last deployment, even if that made no revision, or was undone.
            deployed_revisions = [revision for revision in history.revisions if revision.deployment.id]
            if (stored := history.service.dependencies.variables) and history.deployments[
                :1
            ] == deployed_revisions[-1:]:
                names_by_service[name] = {*names_by_service.get(name, ()), *stored}
    return names_by_service


def _definitions(keys: Collection[str], variables: Mapping[str, str]) -> dict[str, object]:
    """Rereads the files with extra variables, and returns each service with the objects that it refers to.

    The result is empty if reading fails, as when a variable is part of another file's name.
    """
    try:
        compose_project = project.read([*keys], variables).project
    except SwarmletError:
        return {}
    definitions: dict[str, object] = {}
    for key, service in compose_project.section("services").items():
        names = {DEFAULT_NETWORK, *_strings_in(service)}
        objects = [
            definition
            for kind in _SECTIONS
            for name, definition in compose_project.section(kind).items()
            if name in names
        ]
        definitions[key] = service, objects, compose_project.section(EXTENSION)
    return definitions


def _strings_in(value: object) -> Iterator[str]:
    """Yields all keys and string values in a nested structure."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.items() if isinstance(value, Mapping) else value:
            yield from _strings_in(item)


def _seen_in_specs(client: Client, specs: Mapping[str, pb.ServiceSpec], unset: Sequence[str]) -> set[str]:
    """Returns the `unset` variables that evidently had a value in the deployed specs or their configs.

    This is for services whose deployment has left the history, or was made by release 0.5 or earlier.
    """
    if not specs or not unset:
        return set()
    marks = {name: _MARK.format(number) for number, name in enumerate(unset)}
    marked = project.read([*specs], marks).project
    pairs: list[tuple[str, str]] = []
    for key, spec in specs.items():
        service = marked.section("services")[key]
        container = spec.task_template.container_spec
        pairs += _value_pairs(service, container)
        pairs += _config_texts(client, service, marked.section("configs"), container)
    return {unset[number] for pair in pairs for number in _filled_marks(*pair)}


def _config_texts(
    client: Client, service: Mapping[str, Any], configs: Mapping[str, Any], container: pb.ContainerSpec
) -> Iterator[tuple[str, str]]:
    """Yields (content in the files, deployed content) for the service's configs that have a placeholder."""
    ids = {config.file.name.lstrip("/"): config.config_id for config in container.configs}
    for reference in service.get("configs", ()):
        content = configs.get(reference["source"], {}).get("content", "")
        config_id = ids.get((reference.get("target") or reference["source"]).lstrip("/"))
        if config_id and _MARKS.search(content):
            yield content, client.get(pb.Config, config_id).spec.data.decode(errors="replace")


def _value_pairs(service: Mapping[str, Any], container: pb.ContainerSpec) -> Iterator[tuple[str, str]]:
    """Yields (value in the files, deployed value) for the environment, mount sources and commands."""
    for entry in container.env:
        name, _, value = entry.partition("=")
        yield str(service.get("environment", {}).get(name)), value
    sources = {mount.get("target"): mount.get("source", "") for mount in service.get("volumes", ())}
    for mount in container.mounts:
        yield sources.get(mount.target, ""), mount.source
    for key, deployed in (("entrypoint", container.command), ("command", container.args)):
        with suppress(ValueError):
            words = service.get(key) or ()
            yield " ".join(shlex.split(words) if isinstance(words, str) else words), " ".join(deployed)


def _filled_marks(pattern: str, deployed: str) -> list[int]:
    """Returns the indexes of the pattern's placeholders, if `deployed` has text in their place."""
    pieces = _MARKS.split(pattern)
    fixed = pieces[::2]
    rest = deployed.removeprefix(fixed[0]).removesuffix(fixed[-1])
    has_same_ends = len(rest) == len(deployed) - len(fixed[0]) - len(fixed[-1])
    has_same_middle = all(piece in rest for piece in fixed[1:-1])
    is_filled = has_same_ends and has_same_middle and len(deployed) > sum(map(len, fixed))
    return [int(number) for number in pieces[1::2]] if is_filled else []
