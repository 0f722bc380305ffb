"""The steps of `node rm --uninstall`: drain, demote, leave, uninstall, and remove the entry.

The entry goes last, so an interrupted command still finds the node and its host when it is run again.
"""

import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import click

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.api.wire import LEAVE_TIMEOUT_SECONDS
from swarmlet.client import contexts
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, NotFound, fail_with, failures_of
from swarmlet.client.losses import losses_of
from swarmlet.client.options import GlobalOptions, user_errors
from swarmlet.client.remote import session
from swarmlet.client.remote.discovery import leads_to
from swarmlet.client.requests import warn
from swarmlet.convergence.results import ConvergenceStatus
from swarmlet.provision import enroll, removal_checks
from swarmlet.provision.destinations import HostFinder
from swarmlet.provision.drain import DrainProgress
from swarmlet.provision.host import RUN_AGAIN, Host, Refused, hosts_from
from swarmlet.provision.service_watch import ServiceWatch, is_stopped_for_good
from swarmlet.provision.waiting import connect_patiently, wait_until
from swarmlet.rules.commands.losses import describe_loss, loses_data
from swarmlet.rules.rollouts.replicas import Slot

_COMMAND = "node rm --uninstall"
_MOVED_LABEL = "swarmlet.moved"
"""On a node whose removal has begun: the slots that it had. A second run may find none of their old tasks."""


class Settings(NamedTuple):
    force: bool
    timeout_seconds: float
    """The timeout of each wait."""


class _Target(NamedTuple):
    node: pb.Node | None
    """None for a host whose entry is gone already."""
    host: Host | None
    """None for a Down node whose host cannot be reached."""


def remove_nodes(options: GlobalOptions, references: Sequence[str], settings: Settings) -> None:
    """Removes nodes, or the nodes of USER@HOST, one at a time. Raises CliError.

    Nothing is changed unless all can be removed.
    """
    client = options.connect()
    # An old leader may not know what the drain would lose.
    client.refuse_old_managers()
    finder = HostFinder(client, options, _COMMAND)
    targets = _find_targets(client, options, finder, references)
    nodes = [target.node for target in targets if target.node is not None]
    removal_checks.check_removal(client, nodes, force=settings.force)
    urls = _other_managers(client, options, finder, nodes)
    _remind_of_dns(client, nodes)
    # The leader may be among them.
    client = connect_patiently(options._replace(host=",".join(urls), context=""))
    for node, host in sorted(targets, key=_removal_order):
        if node is not None:
            try:
                _drain(client, node, settings)
                # Before the demotion: a second run cannot ask this node.
                _save_context(options, urls)
                _demote(client, node, settings)
            except CliError as error:
                raise CliError(f"cannot remove {node.description.hostname}: {error}\n{RUN_AGAIN}") from None
        if host is not None:
            _uninstall(options, host, force=settings.force)
        if node is not None:
            _remove_node_entry(client, node)


def _find_targets(
    client: Client, options: GlobalOptions, finder: HostFinder, references: Sequence[str]
) -> list[_Target]:
    """Resolves the references to nodes and hosts, without duplicates. Raises CliError with all failures."""
    targets: dict[str, _Target] = {}

    def find(reference: str) -> None:
        if "@" in reference or reference.startswith("ssh://"):
            (host,) = hosts_from([reference])
            target = _Target(_node_of(client, options, host), host)
        else:
            node = client.only_node(reference)
            target = _Target(node, _host_of(finder, node))
        targets[target.node.id if target.node else str(target.host)] = target

    fail_with(failures_of(find, references))
    return list(targets.values())


def _node_of(client: Client, options: GlobalOptions, host: Host) -> pb.Node | None:
    """Checks the host, and returns its node if the swarm still has that. Raises StepFailed."""
    host.check()
    with host.step("check the host"):
        enroll.check_state(host)
        if host.membership is not None and host.membership.cluster_id != client.get(pb.Cluster).id:
            raise Refused("it is part of another swarm")
        nodes = client.find(pb.Node)
        if host.membership is None:
            # A name alone identifies nothing: many servers are called "debian".
            url = host.destination.url
            nodes = [node for node in nodes if node.status.addr in host.addresses or leads_to(url, node)]
        node = next((node for node in nodes if _is_host_of(host, node)), None)
        if node is not None:
            leave = f"swarmlet -H {host.destination.url} swarm leave --force"
            enroll.check_no_clone(options, host, node, f'To remove only the copy, first run "{leave}"')
        return node


def _host_of(finder: HostFinder, node: pb.Node) -> Host | None:
    """Returns the node's checked host. Raises CliError if there is none, unless the node is Down."""
    name = node.description.hostname

    def check(host: Host) -> None:
        host.check()
        with host.step("check the host"):
            enroll.check_state(host)
            if not _is_host_of(host, node):
                raise Refused(f"it is not the host of {name}")

    try:
        return finder.host_of(node, check)
    except CliError as error:
        if node.status.state != pb.NODE_STATE_DOWN:
            raise
        warning = (
            f"WARNING: {name} is Down, and nothing is uninstalled from its host. If that comes back, run "
            f'"swarmlet {_COMMAND} USER@HOST"'
        )
        warn([str(error).splitlines()[0], warning])
        return None


def _is_host_of(host: Host, node: pb.Node) -> bool:
    """Whether the host is that node, or was until it left the swarm."""
    if host.membership is not None:
        return host.membership.node_id == node.id
    has_left = node.status.state == pb.NODE_STATE_DOWN or node.status.addr in host.addresses
    return has_left and host.hostname == node.description.hostname


def _other_managers(
    client: Client, options: GlobalOptions, finder: HostFinder, nodes: Sequence[pb.Node]
) -> list[str]:
    """Returns the context's hosts without these nodes, and with a manager that stays. Raises CliError."""
    urls, leaving = options.choose()[0].split(","), {node.id for node in nodes}
    if client.remote is None:
        if client.get(pb.Node, "self").id in leaving:
            raise CliError("a node cannot remove itself: run this command on another manager, or a laptop")
        return urls
    answering = {destination: node_id for node_id, destination in finder.context_hosts.items()}

    def stays(url: str) -> bool:
        if node_id := answering.get(str(session.parse(url))):
            return node_id not in leaving
        return not any(leads_to(url, node) for node in nodes)

    kept_urls = list(filter(stays, urls))
    managers = [node for node in client.find(pb.Node) if removal_checks.is_reachable_manager(node)]
    managers = [node for node in managers if node.id not in leaving]
    if any(node.id in finder.context_hosts for node in managers):
        return kept_urls
    manager_urls: list[str] = []
    failures = failures_of(lambda node: manager_urls.append(finder.host_of(node).destination.url), managers)
    if not manager_urls:
        hint = 'Name one that stays: "swarmlet -H ssh://USER@HOST node rm ..."'
        reasons = [failure.splitlines()[0] for failure in failures]
        raise CliError("\n".join(["this computer reaches no other manager:", *reasons, hint]))
    warn([f"Continuing through {', '.join(manager_urls)}"])
    return list(dict.fromkeys([*kept_urls, *manager_urls]))


def _remind_of_dns(client: Client, nodes: Sequence[pb.Node]) -> None:
    """Warns that the nodes must be taken out of DNS.

    At a terminal, it lets the user stop before a node that serves is changed. Raises CliError.
    """
    routes = client.read(client.control.ListRoutes, pb.ListRoutesRequest()).routes
    names = ", ".join(sorted({route_status.route.host for route_status in routes}))
    if not nodes or not (names or any(service.endpoint.ports for service in client.find(pb.Service))):
        return
    servers = ", ".join(f"{node.description.hostname} ({node.status.addr})" for node in nodes)
    records = f"the DNS records of {names}" if names else "DNS records"
    warn([f"WARNING: take {servers} out of {records} and out of load balancers: requests there will fail."])
    is_serving = any(node.status.state != pb.NODE_STATE_DOWN for node in nodes)
    if is_serving and sys.stdin.isatty() and not click.confirm("Continue?", err=True):
        raise CliError("cancelled: nothing was changed")


def _removal_order(target: _Target) -> tuple[bool, bool, bool]:
    """Puts Down nodes first, as their votes endanger the majority, and the leader last."""
    node = target.node or pb.Node()
    return (
        node.status.state != pb.NODE_STATE_DOWN,
        node.HasField("manager_status"),
        node.manager_status.leader,
    )


def _drain(client: Client, node: pb.Node, settings: Settings) -> None:
    """Moves the node's tasks away, and waits for those that replace them. Raises CliError."""
    if node.status.state == pb.NODE_STATE_DOWN:
        return
    name = node.description.hostname
    _check_data(client, node, settings)
    if not settings.force:
        fail_with(removal_checks.outages_without(client, [node]))
    moved = _moved_slots(client, node)

    def edit(stored_node: pb.Node) -> None:
        stored_node.spec.availability = pb.NODE_AVAILABILITY_DRAIN
        stored_node.spec.labels[_MOVED_LABEL] = ",".join(sorted(moved))

    warn([f"{name}: draining"])
    client.update(pb.Node, node.id, edit)
    drain = DrainProgress(client, node.id, lambda text: warn([f"{name}: {text}"]))
    wait_until(drain.why_not_empty, settings.timeout_seconds, drain.tasks_left)
    try:
        _wait_for_successors(client, moved, settings)
    except CliError as error:
        undo = f"swarmlet node update --availability active {name}"
        raise CliError(f'{error}. "{undo}" lets them return, and --force accepts their errors') from None
    _check_data(client, node, settings)


def _moved_slots(client: Client, node: pb.Node) -> set[str]:
    """Returns the slots whose replicas run on the node, or did until its drain, as "SERVICE_ID.NUMBER"."""
    is_drained = node.spec.availability == pb.NODE_AVAILABILITY_DRAIN
    tasks = client.find(pb.Task, pb.Filter(key="node", values=[node.id]))
    moved = (task for task in tasks if is_running(task) or (is_drained and task.HasField("drain")))
    recorded = node.spec.labels.get(_MOVED_LABEL, "").split(",") if is_drained else []
    return {*filter(None, recorded), *(_slot_name(task) for task in moved if task.slot and not task.one_off)}


def _wait_for_successors(client: Client, moved: set[str], settings: Settings) -> None:
    """Waits until the moved replicas have served elsewhere for their monitor time. Raises CliError.

    One that finds no node only gets a warning if another replica serves. With --force, so does any failure.
    """
    service_ids = {name.partition(".")[0] for name in moved}

    def unsettled(status: ConvergenceStatus) -> list[Slot]:
        return [
            slot for slot in status.slots.values() if _slot_name(slot.task) in moved and not slot.is_settled
        ]

    def is_accepted(status: ConvergenceStatus, slot: Slot) -> bool:
        if is_stopped_for_good(slot) or _is_unschedulable(slot.task):
            return settings.force or status.up > 0
        return settings.force and bool(slot.trouble)

    def is_replaced(status: ConvergenceStatus) -> bool:
        if status.service.id not in service_ids:
            return True
        has_all_slots = len(status.slots) >= status.total or settings.force
        return has_all_slots and all(is_accepted(status, slot) for slot in unsettled(status))

    services = ServiceWatch(client)
    timeout_seconds = settings.timeout_seconds + services.longest_monitor_seconds()
    wait_until(lambda: services.why_not(is_replaced), timeout_seconds)
    slots = (slot for status in services.statuses() for slot in unsettled(status) if slot.trouble)
    warn(sorted({f"WARNING: a task of {slot.task.service_name} waits: {slot.trouble}" for slot in slots}))


def _slot_name(task: pb.Task) -> str:
    return f"{task.service_id}.{task.slot}"


def _check_data(client: Client, node: pb.Node, settings: Settings) -> None:
    """Raises CliError if data has come to the node since the first check, as from a node removed before."""
    losses = () if settings.force else losses_of(client, removed_node_ids=[node.id])
    fail_with([describe_loss(loss) for loss in losses if loses_data(loss)])


def _is_unschedulable(task: pb.Task) -> bool:
    return task.status.state == pb.TASK_STATE_PENDING and bool(task.status.err)


def _save_context(options: GlobalOptions, urls: Sequence[str]) -> None:
    """Replaces the hosts of the context in use, if there is one and they differ."""
    hosts, name = options.choose()
    if name and hosts.split(",") != list(urls):
        with user_errors():
            contexts.save(name, urls)
        warn([f'The context "{name}" now has {", ".join(urls)}'])


def _demote(client: Client, node: pb.Node, settings: Settings) -> None:
    """Demotes the node, and waits until it has no vote. Raises CliError."""

    def edit(stored_node: pb.Node) -> None:
        stored_node.spec.role = pb.NODE_ROLE_WORKER

    if node.spec.role == pb.NODE_ROLE_MANAGER:
        warn([f"{node.description.hostname}: demoting"])
        warn(client.update(pb.Node, node.id, edit).warnings, "WARNING: ")
    wait_until(
        lambda: "it still votes" if client.get(pb.Node, node.id).HasField("manager_status") else "",
        settings.timeout_seconds,
    )


def _uninstall(options: GlobalOptions, host: Host, *, force: bool) -> None:
    """Makes the host leave the swarm, and uninstalls Swarmlet. Raises StepFailed."""
    if host.membership is not None:
        with host.step("leave the swarm"):
            daemon = enroll.connect(options, host)
            # Forced, as the daemon may not know yet that it has lost its vote.
            response = daemon.once(
                daemon.local.Leave, pb.SwarmLeaveRequest(force=True), LEAVE_TIMEOUT_SECONDS
            )
            warn(response.warnings, "WARNING: ")
        host.say("left the swarm")
    host.uninstall(force=force)


def _remove_node_entry(client: Client, node: pb.Node) -> None:
    name = node.description.hostname
    with suppress(NotFound):
        # Forced, as a node that has just left is not Down yet.
        warn(client.remove(pb.Node, node.id, force=True, losses_shown=True).warnings, f"WARNING: {name}: ")
    click.echo(f"{name} was removed from the swarm.")
