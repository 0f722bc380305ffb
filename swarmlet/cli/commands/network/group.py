"""`swarmlet network`: create, list, inspect, diagnose and remove the networks of the cluster."""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any
lazy import ipaddress

import click

from swarmlet.api.wire import TASKS_STOPPING
from swarmlet.cli.commands.inspection import inspect
from swarmlet.cli.commands.network.config_only import (
    config_networks,
    create_config_network,
    or_config_network,
    remove_config_network,
)
from swarmlet.cli.framework.command import BoolFlag, Group, Lazy
from swarmlet.cli.framework.completion import names
from swarmlet.cli.framework.flags import format_flag, template_flag
from swarmlet.cli.output.formatting import write_rows
from swarmlet.cli.values import natural_key, short_id
from swarmlet.client.errors import CliError, DaemonError, NotFound, for_each
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import filters_of, warn
lazy from swarmlet.api import pb
lazy from swarmlet.api.networkresource import network_resource, network_services
lazy from swarmlet.api.networks import takes_standalone_containers
lazy from swarmlet.cli.commands.network.diagnose import diagnose
lazy from swarmlet.cli.output.format_template import label_fields
lazy from swarmlet.client.client import Client

_REMOVAL_SECONDS_MAX = 24 * 3600.0
"""The daemon ends its wait for stopping tasks earlier, by their grace periods."""
_HEADERS = {
    "ID": "NETWORK ID",
    "Name": "NAME",
    "Driver": "DRIVER",
    "Scope": "SCOPE",
    "IPv4": "IPV4",
    "IPv6": "IPV6",
    "Internal": "INTERNAL",
    "Labels": "LABELS",
    "CreatedAt": "CREATED AT",
}

_complete = names("networks")


@click.group(
    "network",
    cls=Group,
    lazy={
        "prune": Lazy(
            "swarmlet.cli.commands.system.disk_usage", "prune_networks", "Remove all unused networks"
        )
    },
)
def network() -> None:
    """Manage networks"""


@network.command("create", usage="[OPTIONS] NETWORK")
@BoolFlag.option("--attachable", help="Enable manual container attachment")
@click.option(
    "--aux-address",
    multiple=True,
    metavar="map",
    help="Auxiliary IPv4 or IPv6 addresses, which are never assigned",
)
@click.option("--config-from", metavar="string", help="Each node's network to copy the configuration from")
@BoolFlag.option("--config-only", help="Create a configuration only network, on this node")
@click.option(
    "-d",
    "--driver",
    default="overlay",
    metavar="string",
    help='Driver to manage the Network (default "overlay")',
)
@click.option("--gateway", multiple=True, metavar="strings", help="IPv4 or IPv6 Gateway for the subnet")
@BoolFlag.option("--ingress", help="Create swarm routing-mesh network")
@BoolFlag.option("--internal", help="Restrict external access to the network")
@click.option("--ip-range", multiple=True, metavar="strings", help="Allocate addresses from a sub-range")
@click.option("--ipam-driver", default="default", metavar="string", help="IP Address Management Driver")
@click.option("--ipam-opt", multiple=True, metavar="map", help="Set IPAM driver specific options")
@BoolFlag.option("--ipv4", default=None, help="Enable IPv4 address assignment (always so)")
@BoolFlag.option("--ipv6", help="Enable IPv6 networking")
@click.option("--label", multiple=True, metavar="list", help="Set metadata on a network")
@click.option("-o", "--opt", multiple=True, metavar="map", help="Set driver specific options")
@click.option("--scope", default="swarm", metavar="string", help="Control the network's scope")
@click.option(
    "--subnet",
    multiple=True,
    metavar="strings",
    help="Subnet in CIDR format that represents a network segment",
)
@click.pass_obj
def create(options: GlobalOptions, /, args: tuple[str, ...], **flags: Any) -> None:
    """Create a network"""
    if flags["config_only"] and flags["config_from"]:
        raise CliError("a configuration network cannot depend on another configuration network")
    if flags["ipv4"] is False:
        raise CliError("IPv4 cannot be disabled: every network of the cluster has it, and IPv6 with --ipv6")
    spec = pb.NetworkSpec(
        name=args[0],
        labels=_parse_key_values(flags["label"]),
        driver_configuration=pb.Driver(name=flags["driver"], options=_parse_key_values(flags["opt"])),
        ipv6_enabled=flags["ipv6"],
        internal_only=flags["internal"],
        attachable=flags["attachable"],
        ingress=flags["ingress"],
        scope=flags["scope"],
        config_from=pb.ConfigFrom(network=flags["config_from"]) if flags["config_from"] else None,
    )
    spec.ipam_options.driver.name = flags["ipam_driver"]
    spec.ipam_options.driver.options.update(_parse_key_values(flags["ipam_opt"]))
    spec.ipam_options.configs.extend(
        _ipam_configs(
            flags["subnet"], flags["ip_range"], flags["gateway"], _parse_key_values(flags["aux_address"])
        )
    )
    if flags["config_only"]:
        click.echo(create_config_network(options.of_one_node().connect(), spec).network_id)
        return
    response = options.connect().create(spec)
    click.echo(response.network_id)
    warn(response.warnings, "WARNING: ")


def _parse_key_values(texts: Iterable[str]) -> dict[str, str]:
    """Parses `KEY=VALUE` or `KEY`. Raises CliError for one without a key."""
    pairs = {}
    for text in texts:
        key, _, value = text.partition("=")
        if not key:
            raise CliError(f'invalid option "{text}": want KEY=VALUE')
        pairs[key] = value
    return pairs


def _ipam_configs(
    subnets: Sequence[str], ranges: Sequence[str], gateways: Sequence[str], reserved: Mapping[str, str]
) -> list[pb.IPAMConfig]:
    """Groups the address flags by subnet.

    Raises CliError for a range, gateway or reserved address without its subnet, or with two.
    """
    subnets, ranges, gateways = map(_split, (subnets, ranges, gateways))
    if len(subnets) < len(ranges) or len(subnets) < len(gateways):
        raise CliError("every ip-range or gateway must have a corresponding subnet")
    configs = [pb.IPAMConfig(subnet=subnet) for subnet in subnets]
    for text in ranges:
        config = _config_containing(configs, text, "range")
        if config.ip_range:
            raise CliError(
                f"cannot configure multiple ranges ({text}, {config.ip_range}) "
                f"on the same subnet ({config.subnet})"
            )
        config.ip_range = text
    for text in gateways:
        config = _config_containing(configs, text, "gateway")
        if config.gateway:
            raise CliError(
                f"cannot configure multiple gateways ({text}, {config.gateway}) "
                f"for the same subnet ({config.subnet})"
            )
        config.gateway = text
    for name, text in reserved.items():
        _config_containing(configs, text, "aux-address").auxiliary_addresses[name] = text
    return configs


def _split(texts: Iterable[str]) -> list[str]:
    """Returns all addresses: one flag may have several, separated by commas."""
    return [address for text in texts for address in text.split(",")]


def _config_containing(configs: Iterable[pb.IPAMConfig], text: str, what: str) -> pb.IPAMConfig:
    """Returns the config whose subnet contains the address in `text`. Raises CliError if there is none."""
    try:
        address = ipaddress.ip_interface(text).ip
    except ValueError:
        raise CliError(f"invalid {what} {text}") from None
    for config in configs:
        try:
            if address in ipaddress.ip_network(config.subnet, strict=False):
                return config
        except ValueError:
            raise CliError(f"invalid subnet {config.subnet}") from None
    raise CliError(f"no matching subnet for {what} {text}")


@network.command("ls")
@click.option(
    "-f",
    "--filter",
    "filters",
    multiple=True,
    metavar="filter",
    help='Provide filter values ("driver=overlay")',
)
@format_flag
@BoolFlag.option("--no-trunc", help="Do not truncate the output")
@BoolFlag.option("-q", "--quiet", help="Only display network IDs")
@click.pass_obj
def ls(
    options: GlobalOptions,
    filters: tuple[str, ...],
    template: str | None,
    no_trunc: bool,
    quiet: bool,
) -> None:
    """List networks"""
    client, desired = options.connect(), list(filters_of(filters))
    networks = [*client.find(pb.Network, *desired), *config_networks(client, desired)]
    rows = [
        _network_row(network, truncate=not no_trunc)
        for network in sorted(networks, key=lambda n: (natural_key(n.spec.name), n.id))
    ]
    write_rows(rows, _HEADERS, ("ID", "Name", "Driver", "Scope"), template=template, quiet=quiet)


def _network_row(swarm_network: pb.Network, *, truncate: bool) -> dict[str, Any]:
    resource = network_resource(swarm_network)
    return {
        "ID": short_id(swarm_network.id) if truncate else swarm_network.id,
        "Name": resource["Name"],
        "Driver": resource["Driver"],
        "Scope": resource["Scope"],
        "IPv4": "true" if resource["EnableIPv4"] else "false",
        "IPv6": "true" if resource["EnableIPv6"] else "false",
        "Internal": "true" if resource["Internal"] else "false",
        **label_fields(resource["Labels"] or {}),
        "CreatedAt": resource["Created"],
    }


@network.command("inspect", usage="[OPTIONS] NETWORK [NETWORK...]", completes=_complete)
@template_flag
@BoolFlag.option("-v", "--verbose", help="Verbose output for diagnostics")
@click.pass_obj
def inspect_network(
    options: GlobalOptions, args: tuple[str, ...], template: str | None, verbose: bool
) -> None:
    """Display detailed information on one or more networks"""

    def fetch(client: Client, reference: str) -> dict[str, Any]:
        return or_config_network(client, reference, partial(of_swarm, client, reference), network_resource)

    def of_swarm(client: Client, reference: str) -> dict[str, Any]:
        swarm_network = client.get(pb.Network, reference)
        resource = resource_of(client, swarm_network)
        if verbose:
            resource["Services"] = network_services(
                swarm_network, client.find(pb.Service), client.find(pb.Task)
            )
        return resource

    inspect(options, args, fetch, template=template)


def resource_of(client: Client, swarm_network: pb.Network) -> dict[str, Any]:
    """Returns Docker's JSON of a swarm network, with its containers."""
    # The nodes know the containers that belong to no task.
    return network_resource(
        swarm_network, client.find(pb.Node) if takes_standalone_containers(swarm_network) else ()
    )


@network.command("diagnose", usage="[OPTIONS] [NETWORK|SERVICE]", completes=_complete)
@BoolFlag.option("--json", "as_json", help="Print all reports of the nodes as JSON")
@click.pass_obj
def diagnose_networks(options: GlobalOptions, args: tuple[str, ...], as_json: bool) -> int:
    """Look on every node for what is wrong with the overlay networks; exit status 1 if something is"""
    return int(not diagnose(options.connect(), args[0] if args else "", as_json=as_json))


@network.command("rm", usage="NETWORK [NETWORK...]", completes=_complete)
@BoolFlag.option("-f", "--force", help="Do not error if the network does not exist")
@click.pass_obj
def rm(options: GlobalOptions, args: tuple[str, ...], force: bool) -> None:
    """Remove one or more networks"""
    client = options.connect()

    def remove(reference: str) -> None:
        try:
            of_swarm = partial(_remove, client, reference)
            or_config_network(client, reference, of_swarm, partial(remove_config_network, client))
        except NotFound:
            if not force:
                raise
        else:
            click.echo(reference)

    for_each(args, remove)


def _remove(client: Client, reference: str) -> None:
    """Removes a swarm network. If its tasks are still stopping, prints a note and waits for them."""
    try:
        client.remove(pb.Network, reference, no_wait=True)
    except DaemonError as error:
        if error.kind != TASKS_STOPPING:
            raise
        warn([error.reason], "Waiting: ")
        request = pb.RemoveNetworkRequest(network_id=reference)
        client.once(client.control.RemoveNetwork, request, _REMOVAL_SECONDS_MAX)
