"""`compose up`: translates the project into a stack, and deploys that."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.cli.commands.compose.project import warnings_of
from swarmlet.cli.commands.stack.deploy import carry_out, plan_stack
from swarmlet.cli.errors import CliError
from swarmlet.cli.options import GlobalOptions
from swarmlet.cli.output.terminal import one_line
from swarmlet.cli.requests import stack_filter, warn
from swarmlet.compose.up.deployed import conflict_warnings, find_deployed
from swarmlet.compose.up.reader import Application
from swarmlet.compose.up.translation import translate
from swarmlet.stack.volume_groups import plan_claims

_RESOLUTIONS = {"always": "always", "missing": "changed", "never": "never"}
"""For each --pull, the value of --resolve-image."""


def deploy_project(options: GlobalOptions, application: Application, given: Mapping[str, Any]) -> None:
    """Deploys the Compose project as a stack.

    `given` are the command's flags. Raises SwarmletError and CliError.
    """
    origin = application.origin
    try:
        application.project.findings.check()
        if not application.project.section("services"):
            raise CliError("no service selected: the files have none, or only some with profiles (--profile)")
        client = options.connect()
        services = client.find(pb.Service, stack_filter(origin.name))
        volumes = client.read(client.control.ListVolumes, pb.ListVolumesRequest()).volumes
        configs, nodes = client.find(pb.Config, stack_filter(origin.name)), client.find(pb.Node)
        level = client.get(pb.Cluster, None).feature_level
        translation = translate(application, find_deployed(services, configs, volumes, nodes, level))
    finally:
        warn(warnings_of(application.project))
    stack = replace(translation.stack, resolutions={}) if given["pull"] else translation.stack
    if translation.ignored:
        warn([f"Ignoring options that have no meaning on several hosts: {', '.join(translation.ignored)}"])
    prune = given["remove_orphans"] or origin.is_set("COMPOSE_REMOVE_ORPHANS")
    known = {*stack.inactive, *(spec.name for spec in stack.services.values())}
    orphans = sorted({service.spec.name for service in services} - known)
    if orphans and not prune and not origin.is_set("COMPOSE_IGNORE_ORPHANS"):
        warn(
            [f"Found orphan services ({', '.join(orphans)}) for this project: --remove-orphans removes them"]
        )
    for line in translation.mounts:
        click.echo(f"Mount of {one_line(line)}", err=bool(given["template"]))
    flags = {
        "prune": prune,
        "resolve_image": _RESOLUTIONS[given["pull"] or "missing"],
        "detach": given["detach"] and not given["wait"],
    }
    claims = plan_claims(stack.services.values(), volumes, nodes)
    plan, state = plan_stack(client, replace(stack, is_project=True), {**given, **flags})
    carry_out(client, plan, state, {**given, **flags}, claims)
    warn(map(one_line, conflict_warnings(list(stack.services.values()), client.find(pb.Node))))
