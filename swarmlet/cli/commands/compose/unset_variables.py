"""Finds the variables that are not set on this computer, although deployed services have values for them.

With Docker Compose, `.env` lies on the server. Here every checkout needs it, and a fresh clone would replace
production's passwords by empty texts.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from swarmlet.api import pb
from swarmlet.cli.commands.compose import project
from swarmlet.compose.up.names import service_name
from swarmlet.compose.up.reader import Application

_MARK = "81726354{:04}"
"""Stands for the variable of that number. Digits are valid in most places."""
_MARKS = re.compile(r"81726354(\d{4})")


def lost_variables(
    application: Application, keys: Collection[str], services: Sequence[pb.Service]
) -> list[str]:
    """Returns the names of those that the services with these keys use. Raises SwarmletError."""
    declared = application.project.section("services")
    environments = (declared[key].get("environment", {}) for key in keys)
    passed_on = {name for environment in environments for name, value in environment.items() if value is None}
    unset = sorted({*application.project.variables.missing, *passed_on})
    specs = {service.spec.name: service.spec for service in services}
    if not unset or not specs:
        return []
    # Reading the files again with a mark for each variable shows where its value would be.
    marks = {name: _MARK.format(number) for number, name in enumerate(unset)}
    marked = project.read([*keys], marks).project.section("services")
    lost = set()
    for key in keys:
        if spec := specs.get(service_name(application.origin.name, key)):
            for pattern, deployed in _texts(marked[key], spec.task_template.container_spec):
                lost |= {unset[number] for number in _filled_marks(pattern, deployed)}
    return sorted(lost)


def _texts(service: Mapping[str, Any], container: pb.ContainerSpec) -> Iterator[tuple[str, str]]:
    """Yields texts of the service in the files, each with the deployed text at its place."""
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
    """Returns the numbers of the pattern's marks, if the deployed text has something in their places."""
    pieces = _MARKS.split(pattern)
    fixed = pieces[::2]
    rest = deployed.removeprefix(fixed[0]).removesuffix(fixed[-1])
    has_same_ends = len(rest) == len(deployed) - len(fixed[0]) - len(fixed[-1])
    has_same_middle = all(piece in rest for piece in fixed[1:-1])
    is_filled = has_same_ends and has_same_middle and len(deployed) > sum(map(len, fixed))
    return [int(number) for number in pieces[1::2]] if is_filled else []
