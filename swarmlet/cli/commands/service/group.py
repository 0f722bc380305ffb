"""`swarmlet service`: list, inspect and remove services, and their logs; `service.change` changes them."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import click

from swarmlet.api.wire import SCHEDULES_PAUSED
from swarmlet.cli.commands.inspection import inspect, inspect_flags
from swarmlet.cli.framework.command import Group, Lazy
from swarmlet.cli.framework.completion import names
from swarmlet.cli.framework.flags import filter_flag, list_flags, task_flags
from swarmlet.cli.output.formatting import echo, write_rows
from swarmlet.cli.values import familiar_image, natural_key, short_id
from swarmlet.client.errors import CliError, NotFound, fail_with, failures_of
from swarmlet.client.losses import Warnings, losses_of
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import filters_of, print_each
lazy from swarmlet.api import pb
lazy from swarmlet.api.defaults import with_defaults
lazy from swarmlet.cli.output.tasks import ingress_ports, write_tasks
lazy from swarmlet.client.client import Client

_HEADERS = {
    "ID": "ID",
    "Name": "NAME",
    "Mode": "MODE",
    "Replicas": "REPLICAS",
    "Image": "IMAGE",
    "Ports": "PORTS",
    "Routes": "ROUTES",
}
_LAZY_COMMANDS = {
    "attach": Lazy("swarmlet.cli.commands.service.exec", "attach", "Attach to a running task"),
    "create": Lazy("swarmlet.cli.commands.service.change", "create", "Create a new service"),
    "exec": Lazy("swarmlet.cli.commands.service.exec", "exec_command", "Execute a command in a running task"),
    "hook": Lazy(
        "swarmlet.cli.commands.service.hooks",
        "hook",
        "Manage URLs that make a service check its image at once",
    ),
    "history": Lazy(
        "swarmlet.cli.commands.service.history", "history", "Show the last revisions of a service"
    ),
    "logs": Lazy("swarmlet.cli.commands.service.logs", "service_logs", "Fetch the logs of a service or task"),
    "promote": Lazy(
        "swarmlet.cli.commands.service.change",
        "promote",
        "Let an update that is held at its canaries replace the other tasks",
    ),
    "rebalance": Lazy(
        "swarmlet.cli.commands.service.rebalance",
        "rebalance",
        "Spread the tasks of replicated services over the nodes",
    ),
    "restart": Lazy(
        "swarmlet.cli.commands.service.change",
        "restart",
        "Replace the tasks of services as an update does: service update --force",
    ),
    "rollback": Lazy(
        "swarmlet.cli.commands.service.change", "rollback", "Revert changes to a service's configuration"
    ),
    "run": Lazy("swarmlet.cli.commands.service.exec", "run", "Run a command in a one-off task of a service"),
    "scale": Lazy(
        "swarmlet.cli.commands.service.change", "scale", "Scale one or multiple replicated services"
    ),
    "update": Lazy("swarmlet.cli.commands.service.change", "update", "Update a service"),
    "wait": Lazy(
        "swarmlet.cli.commands.service.change",
        "wait",
        "Wait for the last change of services, and fail if it fails",
    ),
    "stats": Lazy(
        "swarmlet.cli.commands.service.stats", "stats", "Display a live stream of resource usage of tasks"
    ),
}


_complete = names("services")


@click.group("service", cls=Group, lazy=_LAZY_COMMANDS)
def service() -> None:
    """Manage Swarm services"""


@service.command("ls")
@list_flags
@click.pass_obj
def ls(options: GlobalOptions, filters: tuple[str, ...], template: str | None, quiet: bool) -> None:
    """List services"""
    client = options.connect()
    services = client.find(pb.Service, *filters_of(filters), status=not quiet)
    write_services(services, template=template, quiet=quiet)
    has_schedules = any(stored_service.job_status.HasField("next_run") for stored_service in services)
    if has_schedules and client.read(client.local.Info, pb.SwarmInfoRequest()).schedules_paused:
        echo(f"WARNING: {SCHEDULES_PAUSED}", err=True)


def write_services(services: Iterable[pb.Service], *, template: str | None, quiet: bool) -> None:
    """Prints the table of `service ls` and `stack services`."""
    rows = [
        {
            "ID": short_id(stored_service.id),
            "Name": stored_service.spec.name,
            "Mode": (stored_service.spec.mode.WhichOneof("mode") or "replicated").replace("_", " "),
            "Replicas": _replicas_column(stored_service)
            + (_gate_suffix(stored_service) or _pause_suffix(stored_service, template)),
            "Image": familiar_image(stored_service.spec.task_template.container_spec.image),
            "Ports": ingress_ports(stored_service.endpoint.ports),
            "Routes": ", ".join(
                route.host + route.path for route in stored_service.spec.endpoint_spec.routes
            ),
        }
        for stored_service in sorted(services, key=lambda s: natural_key(s.spec.name))
    ]
    # Without routes, the columns and keys are Docker's.
    has_routes = any(row["Routes"] for row in rows) or ".Routes" in (template or "")
    headers = {key: title for key, title in _HEADERS.items() if has_routes or key != "Routes"}
    write_rows([{key: row[key] for key in headers} for row in rows], headers, template=template, quiet=quiet)


def _replicas_column(stored_service: pb.Service) -> str:
    status = stored_service.service_status
    counts = f"{status.running_tasks}/{status.desired_tasks}"
    mode = stored_service.spec.mode
    kind = mode.WhichOneof("mode")
    completions = {
        "replicated_job": mode.replicated_job.total_completions,
        "global_job": status.desired_tasks + status.completed_tasks,
    }
    if kind in completions:
        return f"{counts} ({status.completed_tasks}/{completions[kind]} completed)"
    per_node = stored_service.spec.task_template.placement.max_replicas
    return f"{counts} (max {per_node} per node)" if per_node and kind == "replicated" else counts


def _pause_suffix(stored_service: pb.Service, template: str | None) -> str:
    """Returns a suffix for a paused update or rollback, except with --format, which scripts parse."""
    words = {
        pb.UPDATE_STATE_PAUSED: " (update paused)",
        pb.UPDATE_STATE_ROLLBACK_PAUSED: " (rollback paused)",
    }
    return words.get(stored_service.update_status.state, "") if template in (None, "", "table") else ""


def _gate_suffix(stored_service: pb.Service) -> str:
    """Returns a suffix such as " (canary held)" if the update is in its pre_start or canary stage."""
    state = stored_service.update_status.state
    if stored_service.gate.stage == pb.ROLLOUT_STAGE_PRE_START:
        return " (pre_start failed)" if state == pb.UPDATE_STATE_PAUSED else " (pre_start)"
    if stored_service.gate.stage == pb.ROLLOUT_STAGE_CANARY:
        words = {pb.UPDATE_STATE_HELD: " (canary held)", pb.UPDATE_STATE_PAUSED: " (canary failed)"}
        return words.get(state, " (canary)")
    return ""


@service.command("ps", usage="[OPTIONS] SERVICE [SERVICE...]", completes=_complete)
@filter_flag
@click.option("--format", "template", metavar="string", help="Pretty-print tasks using a Go template")
@task_flags
@click.pass_obj
def ps(
    options: GlobalOptions,
    /,
    args: tuple[str, ...],
    filters: tuple[str, ...],
    no_trunc: bool,
    quiet: bool,
    **flags: Any,
) -> None:
    """List the tasks of one or more services"""
    client = options.connect()
    ids: list[str] = []
    errors = failures_of(lambda reference: ids.append(_get_service(client, reference).id), args)
    if ids:
        desired = filters_of(filters)
        for condition in desired:
            if condition.key == "node":
                condition.values[:] = [client.get(pb.Node, name).id for name in condition.values]
        tasks = client.find(pb.Task, *desired, pb.Filter(key="service", values=ids))
        write_tasks(client, tasks, no_trunc=no_trunc or quiet, quiet=quiet, **flags)
    fail_with(errors)


def _get_service(client: Client, reference: str) -> pb.Service:
    try:
        return client.get(pb.Service, reference)
    except NotFound:
        raise CliError(f"no such service: {reference}") from None


@service.command("inspect", usage="[OPTIONS] SERVICE [SERVICE...]", completes=_complete)
@inspect_flags
@click.pass_obj
def inspect_service(
    options: GlobalOptions, args: tuple[str, ...], template: str | None, pretty: bool
) -> None:
    """Display detailed information on one or more services"""

    def fetch(client: Client, reference: str) -> pb.Service:
        stored_service = with_defaults(_get_service(client, reference))
        for attachment in stored_service.spec.task_template.networks if pretty else ():
            # People know networks by name; one that is gone has only its id.
            with suppress(CliError):
                attachment.target = client.get(pb.Network, attachment.target).spec.name
        return stored_service

    inspect(options, args, fetch, template=template, pretty=pretty)


@service.command("rm", usage="SERVICE [SERVICE...]", completes=_complete)
@click.pass_obj
def rm(options: GlobalOptions, args: tuple[str, ...]) -> None:
    """Remove one or more services"""
    client = options.connect()

    def remove(reference: str) -> None:
        service_id = client.get(pb.Service, reference).id
        Warnings().announce(losses_of(client, removed_service_ids=[service_id]))
        client.remove(pb.Service, service_id)

    print_each(args, remove)
