"""Flags that several commands share."""

from collections.abc import Callable
from typing import Any

import click

from swarmlet.cli.framework.command import BoolFlag

type Flags = Callable[[Callable[..., Any]], Callable[..., Any]]


def together(*flags: Flags) -> Flags:
    """Combines several option decorators into one, which adds them in this order."""

    def add(function: Callable[..., Any]) -> Callable[..., Any]:
        for flag in reversed(flags):
            function = flag(function)
        return function

    return add


filter_flag = click.option(
    "-f", "--filter", "filters", multiple=True, metavar="filter", help="Filter output based on conditions"
)
format_flag = click.option(
    "--format",
    "template",
    metavar="string",
    help="Format output using a custom template: 'table' (default), 'table TEMPLATE', 'json' (one "
    "object a line), or a Go template such as '{{.ID}}'",
)
"""For lists."""
template_flag = click.option("-f", "--format", "template", metavar="string", help="'json' or a Go template")
"""For single objects."""
advertise_flag = click.option(
    "--advertise-addr", metavar="string", help='Advertised address (format: "<ip|interface>[:port]")'
)
data_path_flag = click.option(
    "--data-path-addr",
    default="",
    metavar="string",
    help='Address or interface to use for data path traffic (format: "<ip|interface>")',
)
kernel_settings_flag = BoolFlag.option(
    "--no-kernel-settings", help="Leave modules and sysctls alone, as a host in a container must"
)
leave_docker_flags = together(
    BoolFlag.option("--leave-docker-swarm", help="Move the host out of its Docker swarm, with its labels"),
    click.option(
        "--docker-manager",
        metavar="user@host",
        help="A manager of that Docker swarm, if the host is a worker (default: the one that was imported)",
    ),
    BoolFlag.option("--allow-data-loss", help="Move it even if anonymous volumes have files"),
)
allow_flag = BoolFlag.option("--allow-data-loss", help="Go on even if a service would lose data")
ids_flag = BoolFlag.option("-q", "--quiet", help="Only display IDs")
detach_flag = BoolFlag.option(
    "-d", "--detach", help="Exit immediately instead of waiting for the service to converge"
)
quiet_flag = BoolFlag.option("-q", "--quiet", help="Suppress progress output")
list_flags = together(filter_flag, format_flag, ids_flag)
task_flags = together(
    BoolFlag.option("--no-resolve", help="Do not map IDs to Names"),
    BoolFlag.option("--no-trunc", help="Do not truncate output"),
    BoolFlag.option("-q", "--quiet", help="Only display task IDs"),
)
"""For `output.tasks.write_tasks`."""
context_flag = click.option(
    "--context",
    metavar="string",
    default="",
    help="Name of the context for the new hosts, which replace its old ones (default: the first host's)",
)
