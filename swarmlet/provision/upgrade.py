"""Upgrades nodes to this version through ssh, one at a time. `playbook` calls the same safeguards."""

from collections.abc import Sequence
from typing import NamedTuple

import click

from swarmlet import version
from swarmlet.api import pb
from swarmlet.api.releases import parse_version
from swarmlet.client.errors import fail_with, failures_of
from swarmlet.client.options import GlobalOptions
from swarmlet.provision.destinations import HostFinder
from swarmlet.provision.host import Host
from swarmlet.provision.overlay_filter import turn_on_overlay_filter
from swarmlet.provision.reinstall import reinstall_broken
from swarmlet.provision.rolling import RollingRestart, unlock_notices
from swarmlet.provision.versions import refuse_downgrade
from swarmlet.rules.commands.records import is_begun


class Settings(NamedTuple):
    drain: bool
    force: bool
    timeout_seconds: float
    """The timeout of each wait."""


def upgrade_nodes(options: GlobalOptions, names: Sequence[str], settings: Settings) -> None:
    """Upgrades nodes one at a time.

    `names` are nodes or [user@]host[:port]; none: all nodes. Raises CliError.
    """
    new = version.current()

    def is_downgrade(installed: str) -> bool:
        return not settings.force and parse_version(installed) > parse_version(new)

    has_reinstalled = reinstall_broken(options, names, is_downgrade, settings.timeout_seconds)
    restart = RollingRestart(options, settings.timeout_seconds)
    record = restart.open_work("upgrade", names)
    client = restart.client
    hosts = HostFinder(client, options, "node upgrade").find(
        names, lambda node: node.description.swarmlet_version != new or is_begun(node)
    )
    if not settings.force:
        hint = "upgrade this computer, or use --force"
        refuse_downgrade(((client.get(pb.Node, node_id), new) for node_id in hosts), hint)
    fail_with(failures_of(Host.build_release, hosts.values()))
    # Before anything is disturbed, as this is what fails most often.
    for host in hosts.values():
        host.copy_release()
    for line in unlock_notices(client, hosts):
        click.echo(line, err=True)
    with record:
        record.begin(hosts)
        for node in restart.in_order(hosts):
            host = hosts[node.id]
            restart.begin(node, host)
            if settings.drain:
                restart.drain(node, host)
            restart.confirm(node, host)
            host.activate()
            restart.finish(node.id, host, new)
            click.echo(f"{node.description.hostname} runs Swarmlet {new}.")
    if not hosts and not has_reinstalled:
        click.echo(f"Nothing to upgrade: the nodes have version {new}.")
    turn_on_overlay_filter(client, new)
