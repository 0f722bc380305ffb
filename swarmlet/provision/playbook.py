"""The steps of `node upgrade` for Ansible's upgrade.yml, which installs and restarts by its own connection.

The playbook runs them on a manager, with the new release, which it has put beside the one that runs.
"""

import base64
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import click

from swarmlet.api import pb
from swarmlet.client.contexts import default_host
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.work import CommandRecord
from swarmlet.provision.enroll import why_not_ready
from swarmlet.provision.overlay_filter import turn_on_overlay_filter
from swarmlet.provision.rolling import RollingRestart
from swarmlet.provision.versions import refuse_downgrade, refuse_old_nodes
from swarmlet.provision.waiting import wait_until
from swarmlet.rules.commands.records import is_begun

_REQUEST_TIMEOUT_SECONDS = 30.0
_RESTART_SECONDS = 120
"""How long the node keeps the restart lease between `begin` and `finish`, when no command runs."""
_DOWNGRADE_ADVICE = "use a newer release, or set swarmlet_allow_downgrade"


def main() -> None:
    """Runs the step that the first argument names."""
    try:
        steps()
    except CliError as error:
        sys.exit(str(error))


@click.group()
@click.option("--timeout", type=float, required=True, help="Seconds for each wait")
@click.pass_context
def steps(context: click.Context, timeout: float) -> None:
    """The steps of an upgrade, in their order: plan, and then begin and finish for each node."""
    context.obj = timeout


@steps.command()
@click.argument("hosts", type=lambda text: json.loads(base64.b64decode(text)))
@click.pass_obj
def plan(timeout: float, hosts: list[dict[str, str]]) -> None:
    """Prints the names of the hosts that are due, in order, as JSON. Changes nothing.

    HOSTS is JSON in base64, which Ansible's templates and the shell leave alone. Each host has its `name`,
    its `node`'s id, the new `version`, `is_current`, `is_reinstalled` and `may_downgrade`.
    """
    if reinstalled := [host for host in hosts if host["is_reinstalled"]]:
        wait_until(lambda: _why_not_back(reinstalled), timeout)
    restart = RollingRestart(_options(), timeout)
    nodes = {node.id: node for node in restart.client.find(pb.Node)}
    refuse_old_nodes([*nodes.values()])
    if unknown_hosts := [host["name"] for host in hosts if host["node"] not in nodes]:
        raise CliError(
            f"not in this swarm, or locked: {', '.join(unknown_hosts)}. Leave them out with --limit"
        )
    due = {host["node"]: host for host in hosts if not host["is_current"] or is_begun(nodes[host["node"]])}
    guarded = [
        (nodes[node_id], host["version"]) for node_id, host in due.items() if not host["may_downgrade"]
    ]
    refuse_downgrade(guarded, _DOWNGRADE_ADVICE)
    click.echo(json.dumps([due[node.id]["name"] for node in restart.in_order(due)]))


@steps.command()
@click.argument("node_id")
@click.option("--drain", type=bool, required=True)
@click.pass_obj
def begin(timeout: float, node_id: str, drain: bool) -> None:
    """Returns when the node's daemon may be restarted."""
    restart = RollingRestart(_options(), timeout)
    node = restart.client.get(pb.Node, node_id)
    with _open_upgrade_record(restart, node) as record:
        record.begin([node_id])
        restart.begin(node, _Progress())
        if drain:
            restart.drain(node, _Progress())
        restart.confirm(node, _Progress())
        record.hand_on(_RESTART_SECONDS)


@steps.command()
@click.argument("node_id")
@click.argument("version")
@click.pass_obj
def finish(timeout: float, node_id: str, version: str) -> None:
    """Returns when the node and the services are back."""
    restart = RollingRestart(_options(), timeout)
    with _open_upgrade_record(restart, restart.client.get(pb.Node, node_id)) as record:
        record.begin([node_id], is_quiet=True)
        restart.finish(node_id, _Progress(), version)
    turn_on_overlay_filter(restart.client, version)


def _options() -> GlobalOptions:
    return GlobalOptions(default_host(), _REQUEST_TIMEOUT_SECONDS)


def _why_not_back(hosts: list[dict[str, str]]) -> str:
    """Returns why the nodes of reinstalled hosts are not Ready with their new version; empty if they are."""
    try:
        nodes = {node.id: node for node in _options().connect().find(pb.Node)}
    except CliError as error:
        # Managers that have just started may not have a leader yet.
        return f"{error}\nIt is still so"
    for host in hosts:
        node = nodes.get(host["node"])
        if node is not None and (why_not_ready(node) or node.description.swarmlet_version != host["version"]):
            return f"{host['name']} is not Ready with the new version"
    return ""


def _open_upgrade_record(restart: RollingRestart, node: pb.Node) -> CommandRecord:
    name = node.description.hostname or node.id
    return restart.open_work("upgrade", [name], words=("node", "upgrade", name))


class _Progress:
    """Reports a node's steps without the host's name, which Ansible adds."""

    def say(self, text: str) -> None:
        click.echo(text)

    @contextmanager
    def step(self, what: str) -> Iterator[None]:
        """Adds the step's name to a CliError from the block."""
        try:
            yield
        except CliError as error:
            raise CliError(f'failed at the step "{what}": {error}') from None


if __name__ == "__main__":
    main()
