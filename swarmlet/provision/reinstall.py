"""The first step of `node upgrade`: brings back the nodes whose daemon is dead, as after a failed upgrade.

Such a node cannot take part in a rolling restart, and if it is a manager there may be no swarm to ask. Its
daemon is down already, so installing there disturbs nothing.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

import click

from swarmlet import version
from swarmlet.api import pb
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.provision.destinations import HostFinder
from swarmlet.provision.host import Host, Refused, hosts_from
from swarmlet.provision.versions import refuse_old_nodes
from swarmlet.provision.waiting import wait_until


def reinstall_broken(
    options: GlobalOptions, names: Sequence[str], is_downgrade: Callable[[str], bool], timeout_seconds: float
) -> bool:
    """Installs this version on the broken hosts among `names`, which are as for `upgrade_nodes`.

    Returns whether there were any. `is_downgrade` takes a host's version. Raises CliError.
    """
    done: list[Host] = []

    def reinstall(hosts: Iterable[Host]) -> None:
        for host in hosts:
            _reinstall(host, is_downgrade)
            done.append(host)

    try:
        client = _connect(options)
    except CliError:
        # The managers may be among them. Without a swarm, only the context knows their hosts.
        urls = [url for url in options.choose()[0].split(",") if url.startswith("ssh://")]
        reinstall(_broken([*urls, *(name for name in names if "@" in name)]))
        if not done:
            raise
        wait_until(lambda: _why_no_swarm(options), timeout_seconds)
        client = _connect(options)
    refuse_old_nodes(client.find(pb.Node))
    reinstall(_broken_nodes(client, options, names))
    for host in done:
        with host.step("wait until the node is back"):
            wait_until(partial(_why_not_back, client, host), timeout_seconds)
        click.echo(f"{host.hostname} runs Swarmlet {version.current()} again.")
    return bool(done)


def _connect(options: GlobalOptions) -> Client:
    """Connects, and checks that the swarm responds. Raises CliError."""
    client = options.connect()
    client.get(pb.Cluster)
    return client


def _why_no_swarm(options: GlobalOptions) -> str:
    try:
        _connect(options)
    except CliError as error:
        return f"{error}\nIt is still so"
    return ""


def _why_not_back(client: Client, host: Host) -> str:
    """Returns why a reinstalled host's node is not Ready with this version; empty if it is."""
    assert host.broken is not None
    nodes = [node for node in client.find(pb.Node) if node.id == host.broken.node_id]
    is_back = all(
        node.status.state == pb.NODE_STATE_READY and node.description.swarmlet_version == version.current()
        for node in nodes
    )
    unlock = f'if it is a locked manager, run "swarmlet -H {host.destination.url} swarm unlock"'
    return "" if is_back else f"it is not Ready with this version ({unlock})"


def _broken_nodes(client: Client, options: GlobalOptions, names: Sequence[str]) -> list[Host]:
    """Returns the broken hosts of this swarm: of the nodes that are not Ready, and those named by a login."""
    nodes = {node.id: node for node in client.find(pb.Node)}
    node_names = {name for node in nodes.values() for name in (node.id, node.description.hostname)}
    finder = HostFinder(client, options, "node upgrade")
    hosts = _broken(name for name in names if name not in node_names)
    for node in nodes.values():
        is_named = not names or node.id in names or node.description.hostname in names
        if is_named and node.status.state != pb.NODE_STATE_READY:
            # A host that cannot be reached is reported later, if it needs an upgrade.
            with suppress(CliError):
                hosts.append(finder.host_of(node, Host.check))
    by_node = {host.broken.node_id: host for host in hosts if host.broken is not None}
    return [host for node_id, host in by_node.items() if node_id in nodes]


def _broken(destinations: Iterable[str]) -> list[Host]:
    """Returns the reachable hosts that are in a swarm, and whose daemon is dead; one per node."""
    hosts_by_node = {}
    for destination in destinations:
        with suppress(CliError):
            (host,) = hosts_from([destination])
            host.check()
            if host.broken is not None and host.broken.node_id:
                hosts_by_node[host.broken.node_id] = host
    return list(hosts_by_node.values())


def _reinstall(host: Host, is_downgrade: Callable[[str], bool]) -> None:
    assert host.broken is not None
    with host.step("check the host"):
        if is_downgrade(host.broken.version):
            raise Refused(
                f"it has the newer version {host.broken.version}, and would get {version.current()}: "
                "upgrade this computer, or use --force"
            )
    host.say("its daemon does not run")
    host.copy_release()
    host.activate()
