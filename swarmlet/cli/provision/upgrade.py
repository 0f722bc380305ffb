"""Upgrades nodes to this version through ssh, one at a time, as docs/how-to/upgrades.md describes.

A label on the node remembers its availability, so an interrupted run can be repeated, also by Ansible.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import click

from swarmlet import version
from swarmlet.api import pb
from swarmlet.api.enum_names import by_word, word_of
from swarmlet.api.routes.router import is_router
from swarmlet.api.taskstate import is_occupying, is_running
from swarmlet.cli.client import Client
from swarmlet.cli.errors import CliError, fail_with, failures_of
from swarmlet.cli.options import GlobalOptions
from swarmlet.cli.provision.enroll import SSH_LABEL, why_not_ready
from swarmlet.cli.provision.host import Host, Refused, hosts_from
from swarmlet.cli.provision.waiting import wait_until

_UPGRADE_LABEL = "swarmlet.upgrade"
_OLD_HEARTBEAT_NS = 10_000_000_000
"""While daemons of 0.1 restart: they do not announce it."""


class Settings(NamedTuple):
    drain: bool
    force: bool
    timeout_seconds: float
    """For each wait."""


def upgrade_nodes(options: GlobalOptions, names: Sequence[str], settings: Settings) -> None:
    """`names` are nodes or [user@]host[:port]; none: all nodes. Raises CliError."""
    # A swarm without a leader is reported in the usual time.
    options.connect().get(pb.Cluster)
    # Managers restart, and the connection goes to one of them.
    patient = options._replace(timeout_seconds=max(options.timeout_seconds, 90.0), is_patient=True)
    client = patient.connect()
    hosts = _find_hosts(client, options, names, settings)
    if not hosts:
        click.echo(f"Nothing to upgrade: the nodes have version {version.current()}.")
        return
    # Before anything is disturbed, as this is what fails most often.
    for host in hosts.values():
        host.copy_release()
    with _longer_heartbeat(client):
        while hosts:
            node = min((client.get(pb.Node, node_id) for node_id in hosts), key=_turn)
            _upgrade(client, node, hosts.pop(node.id), settings)


def _turn(node: pb.Node) -> tuple[bool, bool, bool, str]:
    """A node that was interrupted, then workers, managers, and the leader."""
    is_manager = node.spec.role == pb.NODE_ROLE_MANAGER
    is_begun = _UPGRADE_LABEL in node.spec.labels
    return not is_begun, is_manager, node.manager_status.leader, node.description.hostname


def _is_due(node: pb.Node) -> bool:
    return node.description.swarmlet_version != version.current() or _UPGRADE_LABEL in node.spec.labels


def _find_hosts(
    client: Client, options: GlobalOptions, names: Sequence[str], settings: Settings
) -> dict[str, Host]:
    """The checked hosts of the nodes that are due, by the nodes' ids."""
    nodes = {node.id: node for node in client.find(pb.Node)}
    known = {name for node in nodes.values() for name in (node.id, node.description.hostname)}
    named = [client.get(pb.Node, name) for name in names if name in known] if names else nodes.values()
    hosts: dict[str, Host] = {}

    def check(host: Host, expected: pb.Node | None = None) -> None:
        host.check()
        with host.step("check the host"):
            if host.membership is not None and not host.membership.node_id:
                raise CliError('its daemon is locked or does not answer: see "journalctl -u swarmlet" there')
            node = nodes.get(host.membership.node_id) if host.membership else None
            if node is None or (expected is not None and node.id != expected.id):
                raise Refused(f"it is not {'the' if expected else 'a'} node of this swarm")
            running = node.description.swarmlet_version
            if _order(running) > _order(version.current()) and not settings.force:
                raise Refused(f"it has the newer version {running}: upgrade this computer, or use --force")
        if _is_due(node):
            hosts[node.id] = host

    def check_node(node: pb.Node) -> None:
        try:
            check(hosts_from([_destination_of(node, client, options)])[0], node)
        except CliError as error:
            name = node.description.hostname
            raise CliError(
                f"{error}\nIf {name} is reached another way, give that: node upgrade USER@HOST"
            ) from None

    failures = failures_of(check, hosts_from(name for name in names if name not in known))
    fail_with(failures + failures_of(check_node, [node for node in named if _is_due(node)]))
    return hosts


def _destination_of(node: pb.Node, client: Client, options: GlobalOptions) -> str:
    """As it was added, or as the context has it; else its address, with the user that reaches the manager."""
    if SSH_LABEL in node.spec.labels:
        return node.spec.labels[SSH_LABEL]
    if client.remote is None:
        return node.status.addr
    for url in options.choose()[0].split(",") if node.spec.role == pb.NODE_ROLE_MANAGER else ():
        with contextlib.suppress(CliError):
            daemon = options._replace(host=url, context="").connect()
            if daemon.read(daemon.local.Info, pb.SwarmInfoRequest()).node_id == node.id:
                return str(daemon.remote)
    return f"{client.remote.user}@{node.status.addr}".removeprefix("@")


def _order(text: str) -> tuple[int, ...]:
    """The release's numbers, then the commit's. Nodes that report no version have 0.1."""
    found = re.match(r"(\d+)\.(\d+)\.(\d+)(?:\+(\d+)\.)?", text)
    return tuple(int(number or 0) for number in found.groups()) if found else (0, 1, 0, 0)


def _upgrade(client: Client, node: pb.Node, host: Host, settings: Settings) -> None:
    def wait_for_node() -> str:
        found = client.get(pb.Node, node.id)
        is_new = found.description.swarmlet_version == version.current()
        return why_not_ready(found) or ("" if is_new else "it does not report the new version")

    def wait_for_tasks() -> str:
        tasks = client.find(pb.Task, pb.Filter(key="node", values=[node.id]))
        count = sum(is_occupying(task) and not is_router(task) for task in tasks)
        return f"{count} of its tasks have not ended" if count else ""

    with host.step("wait for the other managers"):
        wait_until(lambda: _why_not_restart(client, node), settings.timeout_seconds)
    whole = {service.id for service in client.find(pb.Service, status=True) if _is_whole(service)}
    if settings.drain and (names := _only_on(client, node)):
        host.say(f"not draining, as no other node runs {', '.join(names)}")
    elif settings.drain and _has_others(client, node):
        host.say("draining")
        with host.step("drain the node"):
            client.update(pb.Node, node.id, _drain)
            wait_until(wait_for_tasks, settings.timeout_seconds)
    host.activate()
    with host.step("wait until the node is back"):
        wait_until(wait_for_node, settings.timeout_seconds)
        if _UPGRADE_LABEL in client.get(pb.Node, node.id).spec.labels:
            client.update(pb.Node, node.id, _restore)
    with host.step("wait for the services"):
        wait_until(lambda: _why_not_whole(client, whole), settings.timeout_seconds)
    click.echo(f"{node.description.hostname} runs Swarmlet {version.current()}.")


def _why_not_restart(client: Client, node: pb.Node) -> str:
    """A manager restarts only while all others are there."""
    others = [each for each in client.find(pb.Node) if each.id != node.id and each.HasField("manager_status")]
    return ", ".join(filter(None, map(why_not_ready, others))) if node.HasField("manager_status") else ""


def _only_on(client: Client, node: pb.Node) -> list[str]:
    """The services that a drain would interrupt. Their tasks keep running while the daemon restarts."""
    running = [task for task in client.find(pb.Task) if is_running(task) and not is_router(task)]
    elsewhere = {task.service_id for task in running if task.node_id != node.id}
    return sorted({task.service_name for task in running if task.service_id not in elsewhere})


def _has_others(client: Client, node: pb.Node) -> bool:
    """Whether its tasks could go anywhere; if not, draining would only stop them."""
    active = (each for each in client.find(pb.Node) if each.spec.availability == pb.NODE_AVAILABILITY_ACTIVE)
    return any(each.id != node.id and each.status.state == pb.NODE_STATE_READY for each in active)


def _drain(node: pb.Node) -> None:
    if _UPGRADE_LABEL not in node.spec.labels:
        node.spec.labels[_UPGRADE_LABEL] = word_of(pb.NodeAvailability, node.spec.availability)
    node.spec.availability = pb.NODE_AVAILABILITY_DRAIN


def _restore(node: pb.Node) -> None:
    before = node.spec.labels.pop(_UPGRADE_LABEL, "")
    node.spec.availability = by_word(pb.NodeAvailability).get(before, node.spec.availability)


def _is_whole(service: pb.Service) -> bool:
    is_job = service.spec.mode.WhichOneof("mode") in ("replicated_job", "global_job")
    return is_job or service.service_status.running_tasks >= service.service_status.desired_tasks


def _why_not_whole(client: Client, ids: set[str]) -> str:
    services = client.find(pb.Service, status=True)
    names = sorted(each.spec.name for each in services if each.id in ids and not _is_whole(each))
    return f"tasks of {', '.join(names)} are not running" if names else ""


@contextlib.contextmanager
def _longer_heartbeat(client: Client) -> Iterator[None]:
    """Keeps nodes from going Down while they restart, if they or the leader have version 0.1."""
    before = client.get(pb.Cluster).spec.dispatcher.heartbeat_period_ns
    has_old = any(_order(node.description.swarmlet_version) < (0, 2) for node in client.find(pb.Node))
    if not has_old or before >= _OLD_HEARTBEAT_NS:
        yield
        return

    def set_period(period_ns: int) -> None:
        def edit(cluster: pb.Cluster) -> None:
            cluster.spec.dispatcher.heartbeat_period_ns = period_ns

        client.update(pb.Cluster, None, edit)

    set_period(_OLD_HEARTBEAT_NS)
    try:
        yield
    finally:
        try:
            set_period(before)
        except CliError:
            command = f"swarmlet swarm update --dispatcher-heartbeat {before / 1e9:g}s"
            click.echo(f'WARNING: the heartbeat period is still 10s: run "{command}"', err=True)
