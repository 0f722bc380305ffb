"""Finds and reads the project that the flags of `compose`, the environment and the current folder select."""

import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from swarmlet.api.errors import SwarmletError
from swarmlet.client.errors import CliError
from swarmlet.client.requests import stack_filter
lazy from swarmlet.api import pb
lazy from swarmlet.client.client import Client
lazy from swarmlet.compose.limits import read_file, read_stream
lazy from swarmlet.compose.project import Project
lazy from swarmlet.compose.up.loading.discovery import (
    STANDARD_INPUT,
    NoFiles,
    Options,
    Origin,
    checked_name,
    discover,
)
lazy from swarmlet.compose.up.loading.reader import Application, read_application
lazy from swarmlet.compose.up.names import service_name


def read(selected: Sequence[str], variables: Mapping[str, str] | None = None) -> Application:
    """Reads the Compose project with the `selected` services. `variables` override the environment."""
    return read_application(origin(variables), _read_file, selected)


def has_files() -> bool:
    """Whether Compose files are named or found, valid or not."""
    try:
        origin()
    except SwarmletError as error:
        return not isinstance(error, NoFiles)
    return True


def name() -> str:
    """Returns the project's name. That needs no valid Compose file, and none at all if the name is given."""
    chosen_name = _options().project_name or os.environ.get("COMPOSE_PROJECT_NAME")
    return checked_name(chosen_name) if chosen_name else origin().name


def services(client: Client, stack: str, keys: Sequence[str]) -> list[pb.Service]:
    """Returns the stack's deployed services with these keys, or all. Raises CliError for a missing one."""
    services_by_name = {
        service.spec.name: service for service in client.find(pb.Service, stack_filter(stack))
    }
    if missing := [key for key in keys if service_name(stack, key) not in services_by_name]:
        hint = (
            f'. If the files have it, "swarmlet compose up {missing[0]}" deploys it, and '
            f'"swarmlet compose run {missing[0]} COMMAND" runs a command with its volumes'
        )
        raise CliError(f"no such service in project {stack}: {', '.join(missing)}{hint}")
    return [services_by_name[service_name(stack, key)] for key in keys] or [*services_by_name.values()]


def complete(ctx: click.Context, text: str) -> list[str]:
    """Returns the service names in the Compose files that start with `text`, for shell completion."""
    with suppress(SwarmletError), ctx.scope(cleanup=False):
        return [key for key in read(()).project.section("services") if key.startswith(text)]
    return []


def warnings_of(project: Project) -> Sequence[str]:
    """Returns the project's warnings, without the list of ignored keys."""
    return replace(project, findings=replace(project.findings, ignored=set())).warnings


def as_file(project: Project) -> dict[str, Any]:
    """Returns a copy of the project's content that is valid as a Compose file."""
    content = {"name": project.content["name"], **deepcopy(dict(project.content))}
    for service in content["services"].values():
        for secret in service.get("build", {}).get("secrets", ()):
            secret.pop("file", None)
            secret.pop("environment", None)
    return content


def _options() -> Options:
    """Returns the flags that were given to the `compose` group itself."""
    group = click.get_current_context().parent
    assert group is not None
    return Options(**group.params)


def origin(variables: Mapping[str, str] | None = None) -> Origin:
    """Finds the project's Compose files, folder and name. Raises SwarmletError."""
    return discover(_options(), {**os.environ, **(variables or {})}, Path.cwd(), _read_file)


def _read_file(path: Path) -> bytes:
    """Reads a file, or standard input for "-"."""
    if str(path) != STANDARD_INPUT:
        return read_file(path)
    # A command may read the project several times.
    cache: dict[str, bytes] = click.get_current_context().meta
    if __name__ not in cache:
        cache[__name__] = read_stream(sys.stdin.buffer)
    return cache[__name__]
