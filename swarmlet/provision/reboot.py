"""Reboots the hosts of nodes through ssh, one at a time.

Nodes are not drained: a daemon moves its tasks away when its host shuts down, and so a node and its pinned
services come back also if this command is interrupted. Only a disruption budget may need a drain.
"""

import contextlib
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence

import click

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, fail_with
from swarmlet.client.losses import losses_of_drain, refuse_data_loss
from swarmlet.client.options import GlobalOptions
from swarmlet.client.remote.session import SshFailed
from swarmlet.client.requests import warn
from swarmlet.convergence.results import ConvergenceStatus
from swarmlet.provision.destinations import HostFinder
from swarmlet.provision.enroll import why_not_ready
from swarmlet.provision.host import Host
from swarmlet.provision.rolling import RollingRestart, how_to_skip, services_never_restarted, unlock_notices
from swarmlet.provision.service_watch import ServiceWatch, is_stopped_for_good
from swarmlet.provision.waiting import reporter
from swarmlet.rules.commands.losses import describe_loss, loses_data
from swarmlet.rules.commands.records import BEGUN_LABEL, REBOOT_LABEL, RESUME_SECONDS, is_begun
from swarmlet.rules.rollouts.replicas import Slot


def reboot_nodes(
    options: GlobalOptions, names: Sequence[str], *, force: bool, timeout_seconds: float
) -> None:
    """Reboots nodes one at a time.

    `names` are nodes or [user@]host[:port]; none: all nodes. Raises CliError.
    """
    restart = RollingRestart(options, timeout_seconds)
    record = restart.open_work("reboot", names)
    client = restart.client
    hosts = _find_hosts(restart, options, names)
    nodes = {node.id: node for node in client.find(pb.Node)}
    earlier = next(
        (run for run in record.left if time.time() - run.expires_at.seconds < RESUME_SECONDS), None
    )
    done = {node_id for node_id in hosts if record.left and _is_done(nodes[node_id], earlier)}
    due = {node_id: host for node_id, host in hosts.items() if node_id not in done}
    losses = _check_data(client, (nodes[node_id] for node_id in due), force=force)
    for node_id, host in hosts.items():
        if node_id not in due:
            host.say("was rebooted by the run that was interrupted")
    waiting = [loss.text for loss in losses if loss.kind == pb.LOSS_KIND_WAIT]
    waiting += dict.fromkeys(
        describe_loss(loss) for loss in losses if loss.kind == pb.LOSS_KIND_FEWER_REPLICAS
    )
    warn((describe_loss(loss) for loss in losses if loses_data(loss)), "WARNING: ")
    for node_id in due:
        warn(_tasks_that_stay_down(client, nodes[node_id]), "WARNING: ")
    for line in [*waiting, *_manager_notices(client, nodes, due)]:
        click.echo(line, err=True)
    for node_id in due:
        if _old_boot(nodes[node_id]) and not is_begun(nodes[node_id]):
            # Another command's label would pass for this one's reboot.
            restart.label(node_id, REBOOT_LABEL, None)
    with record:
        record.begin(due)
        for node in restart.in_order(due):
            host = hosts[node.id]
            restart.begin(node, host)
            if not force and not _old_boot(node):
                _check_turn(restart, node, host)
            restart.wait_for_budgets(node, host)
            _reboot(restart, node, host)
            restart.finish(node.id, host)
            click.echo(f"{node.description.hostname} was rebooted.")
        for node_id in hosts:
            restart.label(node_id, REBOOT_LABEL, None)


def _find_hosts(restart: RollingRestart, options: GlobalOptions, names: Sequence[str]) -> dict[str, Host]:
    """Returns the checked hosts, after waiting for one that an interrupted run is rebooting."""

    def rebooting_nodes() -> list[pb.Node]:
        nodes = restart.client.find(pb.Node)
        return [node for node in nodes if _old_boot(node) and is_begun(node) and why_not_ready(node)]

    def why_not_back() -> str:
        return ", ".join(map(why_not_ready, rebooting_nodes()))

    while True:
        if reason := why_not_back():
            click.echo(f"Waiting for the reboot that an earlier run began: {reason}", err=True)
            try:
                restart.wait_until(why_not_back)
            except CliError as error:
                raise CliError("\n".join([str(error), *map(how_to_skip, rebooting_nodes())])) from None
        try:
            return HostFinder(restart.client, options, "node reboot").find(names, lambda _: True)
        except CliError:
            # Its shutdown may have begun only now.
            if not why_not_back():
                raise


def _reboot(restart: RollingRestart, node: pb.Node, host: Host) -> None:
    """Reboots the host, and waits until it is back. Raises StepFailed."""
    with host.step("reboot"):
        boot = _old_boot(node)
        if not boot:
            boot = host.boot_id()
            restart.label(node.id, REBOOT_LABEL, f"{time.time():.0f} {boot}")
        restart.confirm(node, host)
        # The shutdown may close the connection before the answer.
        with contextlib.suppress(SshFailed):
            host.reboot(boot)
    host.say("finishing the reboot that was interrupted" if _old_boot(node) else "rebooting")
    with host.step("wait until the host is back"):
        restart.wait_until(lambda: "it has not shut down" if host.boot_id() == boot else "")


def _old_boot(node: pb.Node) -> str:
    """Returns the boot id that an unfinished run saved before the node's reboot; empty if none or stale."""
    since, _, boot = node.spec.labels.get(REBOOT_LABEL, "").partition(" ")
    return boot if since.isdecimal() and time.time() - int(since) < RESUME_SECONDS else ""


def _is_done(node: pb.Node, earlier: pb.Work | None) -> bool:
    """Whether an unfinished run has rebooted the node. Its last step removes the labels that tell that."""
    is_left_out = earlier is not None and node.id not in earlier.spec.node_ids
    return (is_left_out or bool(_old_boot(node))) and not is_begun(node)


def _check_data(client: Client, nodes: Iterable[pb.Node], *, force: bool) -> list[pb.Loss]:
    """Returns what the services on these nodes lose. Raises CliError if that is data, unless forced."""
    losses = [loss for node in nodes for loss in losses_of_drain(client, node)]
    if not force:
        refuse_data_loss(losses, "--force")
    return losses


def _tasks_that_stay_down(client: Client, node: pb.Node) -> Iterator[str]:
    """Yields a warning for each reason why tasks will not return to the node after its reboot."""
    name = node.description.hostname
    if services := ", ".join(services_never_restarted(client, node)):
        yield f"the tasks of {services} on {name} stay down after its reboot: their restart condition is none"
    is_paused = node.spec.availability == pb.NODE_AVAILABILITY_PAUSE
    if is_paused and any(map(is_running, client.find(pb.Task, pb.Filter(key="node", values=[node.id])))):
        yield f"{name} is paused: its tasks do not return to it until it is active"


def _check_turn(restart: RollingRestart, node: pb.Node, host: Host) -> None:
    """Raises CliError if the reboot would now lose data, or the last working replicas of a service.

    Earlier reboots may have made room for a move, or have broken the other replicas. It waits for those that
    have no error, and may only be starting.
    """
    services, report = ServiceWatch(restart.client), reporter(host.say)

    def why_not_settled() -> str:
        waits = [
            f"service {status.service.spec.name} has not started on another node"
            for status in services.statuses()
            if not all(map(_is_failing, _unsettled_elsewhere(status, node)))
        ]
        report(waits)
        return ", ".join(waits)

    # After a timeout, the check below names the services.
    with contextlib.suppress(CliError):
        restart.wait_until(why_not_settled, extra_seconds=services.longest_monitor_seconds())
    losses = losses_of_drain(restart.client, node)
    reasons = [describe_loss(loss) for loss in losses if loses_data(loss)]
    for status in services.statuses():
        if _unsettled_elsewhere(status, node):
            reasons.append(f"service {status.service.spec.name} fails on all its other nodes")
    if reasons:
        restart.label(node.id, BEGUN_LABEL, None)
        name = node.description.hostname
        fail_with([*reasons, f"{name} was not rebooted. To go on all the same, use --force"])


def _is_failing(slot: Slot) -> bool:
    return slot.is_looping or (bool(slot.trouble) and not slot.is_between_runs)


def _unsettled_elsewhere(status: ConvergenceStatus, node: pb.Node) -> list[Slot]:
    """Returns the service's slots on other nodes, if none of them is settled and one on this node is up."""
    slots = status.slots.values()
    others = [slot for slot in slots if slot.task.node_id not in ("", node.id)]
    is_up_here = any(slot.is_up and not slot.is_looping and slot.task.node_id == node.id for slot in slots)
    if not is_up_here or any(slot.is_stable for slot in others):
        return []
    return [slot for slot in others if not is_stopped_for_good(slot)]


def _manager_notices(client: Client, nodes: Mapping[str, pb.Node], due: Mapping[str, Host]) -> Iterator[str]:
    """Yields the effects of rebooting managers: a lost quorum, autolock, and the end of this command."""
    managers = [node.id for node in nodes.values() if node.HasField("manager_status")]
    rebooted = [node_id for node_id in managers if node_id in due]
    if rebooted and len(managers) < 3:
        yield "With fewer than three managers, nothing can be changed while one of them is away."
    yield from unlock_notices(client, due)
    if client.remote is None and client.get(pb.Node, "self").id in due:
        yield "This command ends when this host reboots: run it again afterwards."
