"""Makes hosts nodes through ssh: the first one of a new swarm, and further ones.

Each step compares what is with what should be, so a command that was interrupted can be run again.
"""

import re
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from copy import deepcopy

import click

from swarmlet import version
from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.errors import AmbiguousAddress
from swarmlet.api.wire import ALREADY_IN_SWARM
from swarmlet.client import contexts
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, DaemonError, NotFound, fail_with, failures_of
from swarmlet.client.options import GlobalOptions, user_errors
from swarmlet.client.remote import session
from swarmlet.client.remote.discovery import SSH_LABEL, leads_to
from swarmlet.client.requests import warn
from swarmlet.client.work import CommandRecord
from swarmlet.provision import replace
from swarmlet.provision.host import Host, Refused
from swarmlet.provision.waiting import parallel_failures_of, wait_until
lazy from swarmlet.node.backup.file_format import restore_requests
lazy from swarmlet.rules.nodes.departure import describe_departure, down_cause

_MEMBERSHIP_TIMEOUT_SECONDS = 60.0
_READY_TIMEOUT_SECONDS = 120.0
_SESSION_TIMEOUT_SECONDS = 5.0
_RESTORE_TIMEOUT_SECONDS = 600.0


def init_swarm(
    options: GlobalOptions, host: Host, request: pb.SwarmInitRequest, *, name: str, kernel_settings: bool
) -> tuple[Client, str]:
    """Creates a swarm on the host.

    Returns a client of the new manager, and the name of its context. Raises CliError.
    """
    url, name = host.destination.url, check_first_host(host, name)
    if host.membership is None:
        host.check_new()
        host.install(kernel_settings=kernel_settings)
        # First: by the context a second run knows that the swarm is the one that this run has made.
        with user_errors():
            contexts.forget_learned(name)
            contexts.save(name, [url])
    with host.step("initialize the swarm"):
        client = connect(options, host)
        if host.membership is None:
            response = _with_address(
                host, request, lambda: client.once(client.local.Init, request, _MEMBERSHIP_TIMEOUT_SECONDS)
            )
            warn(response.warnings, "WARNING: ")
            click.echo(f"Swarm initialized: {host} ({response.node_id}) is now a manager.")
        elif client.read(client.local.Info, pb.SwarmInfoRequest()).control_available:
            click.echo(f'{host} is already a manager of the swarm; "swarm update" changes its settings.')
        else:
            raise Refused(f'it is a worker of a swarm: to start anew, first "swarmlet -H {url} swarm leave"')
        _settle(client, host, client.get(pb.Node, "self").id)
    return client, name


def check_first_host(host: Host, name: str) -> str:
    """Checks that a swarm can begin on the host, and returns the name of its context. Raises StepFailed."""
    url = host.destination.url
    name, before = _context_for(host, name)
    host.check()
    with host.step("check the host"):
        if host.membership is not None and url not in before:
            raise Refused(
                f'it is part of another swarm. To manage that one, run "swarmlet context create NAME {url}" '
                'and "swarmlet context use NAME"; '
                f'to start anew, first "swarmlet -H {url} swarm leave"'
            )
        if host.membership is None and before not in ([], [url]):
            raise Refused(f'the context "{name}" has other hosts: name a new one with --context')
        check_state(host)
    return name


def check_outside(host: Host) -> None:
    """Raises StepFailed unless the checked host is in no swarm, and can become a node."""
    with host.step("check the host"):
        if host.membership is not None:
            leave = f"swarmlet -H {host.destination.url} swarm leave --force"
            raise Refused(f'it is part of a swarm: to take it out of that, run "{leave}"')
    host.check_new()


def restore_state(options: GlobalOptions, host: Host, first: pb.RestoreRequest, state: bytes) -> None:
    """Makes an installed host the only manager of a backup's swarm. Raises StepFailed."""
    with host.step("restore the state"):
        client = connect(options, host)
        response = _with_address(
            host,
            first,
            lambda: client.once(
                client.local.Restore, restore_requests(first, state), _RESTORE_TIMEOUT_SECONDS
            ),
        )
    click.echo(f"Swarm {first.header.cluster_id} restored: {host} ({response.node_id}) is now its manager.")


def adopt_manager(options: GlobalOptions, host: Host, name: str) -> str:
    """Waits for the manager of a restored swarm, and returns the name of its context. Raises StepFailed.

    The context loses its former hosts when the swarm is new.
    """
    name, before = _context_for(host, name)
    with host.step("create the context"):
        if host.membership is None or host.destination.url not in before:
            with user_errors():
                contexts.forget_learned(name)
                contexts.save(name, [host.destination.url])
        _settle(connect(options, host), host, node_id_of(options, host))
    return name


def node_id_of(options: GlobalOptions, host: Host) -> str:
    client = connect(options, host)
    return client.read(client.local.Info, pb.SwarmInfoRequest()).node_id


def add_nodes(
    options: GlobalOptions,
    hosts: Sequence[Host],
    request: pb.SwarmJoinRequest,
    *,
    role: str,
    kernel_settings: bool,
    is_recorded: bool = True,
) -> Client:
    """Adds the hosts in parallel, each in place of a Down node with its name or address. Raises CliError.

    Without a `role`, a member keeps its own, a replacement gets that of the former node, and others are
    workers. The leader lets new managers vote one at a time. `is_recorded`: the swarm keeps the command's
    line in a command record, as the way to resume it.
    """
    client = options.connect()
    cluster = client.get(pb.Cluster)
    if (running := client.read(client.local.Info, pb.SwarmInfoRequest()).version) != version.current():
        warn([f"WARNING: new nodes get version {version.current()}, and the manager has {running}"])
    former_nodes: dict[Host, list[pb.Node]] = {}
    context_lock = threading.Lock()
    records = {host: CommandRecord(client, f"host {str(host).rpartition('@')[2]}") for host in hosts}

    def check(host: Host) -> None:
        host.check()
        if host.membership is None:
            host.check_new()
        else:
            _check_member(client, options, host, cluster.id, role)
        former_nodes[host] = replace.find_former(client, host)

    def add(host: Host) -> None:
        client = records[host].client
        if host.membership is None:
            host.install(kernel_settings=kernel_settings)
        else:
            host.admit()
        # Fails if the command was superseded during the long installation: hosts do not check that.
        records[host].update()
        node = _enroll(
            client, options, host, request, role or replace.role_of(former_nodes[host]), former_nodes[host]
        )
        with host.step("update the context"), context_lock:
            if node.spec.role == pb.NODE_ROLE_MANAGER:
                _add_to_context(options, host)
            for former_node in former_nodes[host]:
                _remove_from_context(options, host, former_node)
        with host.step("remove the former node"):
            for former_node in former_nodes[host]:
                replace.remove(client, former_node, node)
        records[host].finish()
        role_name = word_of(pb.NodeRole, node.spec.role)
        click.echo(
            f"{host} is a {role_name} of the swarm."
            if host.membership
            else f"{host} joined the swarm as a {role_name}."
        )

    # One at a time, as ssh may ask for a password or about a host's key.
    fail_with(failures_of(_log_in, hosts))
    # Nothing is changed unless all can be added.
    fail_with(parallel_failures_of(check, hosts))
    replace.check_distinct(former_nodes.values())
    with ExitStack() as open_records:
        for record in records.values() if is_recorded else ():
            open_records.enter_context(record).begin()
        fail_with(parallel_failures_of(add, hosts))
    return client


def why_not_ready(node: pb.Node) -> str:
    """Returns why the node is not ready; empty if it is Ready, not restarting, and as a manager Reachable."""
    name = node.description.hostname or node.id
    if node.status.state != pb.NODE_STATE_READY:
        return f"{name} is not Ready" + (f" ({node.status.message})" if node.status.message else "")
    if departure := describe_departure(node):
        return f"{name} is {departure}"
    is_reachable = node.manager_status.reachability == pb.REACHABILITY_REACHABLE
    if node.spec.role != pb.NODE_ROLE_MANAGER or is_reachable:
        return ""
    error = node.description.promotion_error
    return f"{name} is not Reachable" + (f" ({error})" if error else "")


def connect(options: GlobalOptions, host: Host) -> Client:
    return options._replace(host=host.destination.url, context="").connect()


def _log_in(host: Host) -> None:
    with host.step("connect"):
        session.share(host.destination)


def check_state(host: Host) -> None:
    """Raises CliError if the checked host is in a swarm, and cannot say in which."""
    host.check_starts()
    if host.membership is not None and host.membership.state == "unknown":
        raise CliError('it is part of a swarm, but its daemon does not answer: see "journalctl -u swarmlet"')
    if host.membership is not None and host.membership.state == "locked":
        raise CliError(f'it is a locked manager: run "swarmlet -H {host.destination.url} swarm unlock"')


def check_no_clone(options: GlobalOptions, host: Host, node: pb.Node, hint: str) -> None:
    """Raises Refused, with the hint, if the checked host has the node's id but is only a clone of it."""
    if host.membership is None:
        return
    is_elsewhere = node.status.state == pb.NODE_STATE_READY and node.status.addr not in host.addresses
    # The only other error of a node is that it was removed.
    if host.membership.state == "error" or (is_elsewhere and _lacks_session(options, host)):
        raise Refused(
            f"it is a copy of node {node.description.hostname} at {node.status.addr}, and has its id. {hint}"
        )


def _check_member(client: Client, options: GlobalOptions, host: Host, cluster_id: str, role: str) -> None:
    """Raises StepFailed unless the host's node is in this swarm, is no clone, and may get the role."""
    assert host.membership is not None
    leave = f'"swarmlet -H {host.destination.url} swarm leave'
    with host.step("check the host"):
        check_state(host)
        if host.membership.cluster_id != cluster_id:
            raise Refused(f'it is part of another swarm. To take it out of that one, run {leave}"')
        try:
            stored_node = client.get(pb.Node, host.membership.node_id)
        except NotFound:
            raise Refused(f'it was removed from this swarm: first run {leave} --force"') from None
        hint = (
            f'To make it a node of its own, run {leave} --force", give it another hostname, and add it '
            "again. It keeps the copied volumes"
        )
        check_no_clone(options, host, stored_node, hint)
        if role == "worker" and stored_node.spec.role == pb.NODE_ROLE_MANAGER:
            raise Refused(f'it is a manager: run "swarmlet node demote {stored_node.description.hostname}"')


def _lacks_session(options: GlobalOptions, host: Host) -> bool:
    """Whether the host's daemon says that it has had no session with the leader for some seconds."""
    deadline = time.monotonic() + _SESSION_TIMEOUT_SECONDS
    # The user may not be in the group swarmlet yet.
    with suppress(CliError):
        daemon = connect(options, host)
        while not daemon.read(daemon.local.Info, pb.SwarmInfoRequest()).session_transport:
            if time.monotonic() > deadline:
                return True
            time.sleep(_SESSION_TIMEOUT_SECONDS / 10)
    return False


def _context_for(host: Host, name: str) -> tuple[str, list[str]]:
    """The name of the context for a swarm's first host, and the hosts that it has now."""
    with user_errors():
        matching_contexts = [
            context for context in contexts.names() if host.destination.url in contexts.hosts_of(context)
        ]
        name = name or next(
            iter(matching_contexts), re.sub(r"[^\w.-]", "-", host.destination.host).lstrip("_.-")
        )
        return name, contexts.hosts_of(name)


def _with_address[Response](
    host: Host, request: pb.SwarmInitRequest | pb.RestoreRequest, send: Callable[[], Response]
) -> Response:
    """Calls `send`; if the host's address is ambiguous, retries advertising the one that ssh reached.

    The host's daemon is of this version.
    """
    try:
        return send()
    except DaemonError as error:
        # The address at which ssh arrived, unless that is IPv6 or the end of a tunnel.
        is_usable = "." in host.login.address and not host.login.address.startswith("127.")
        if error.kind != AmbiguousAddress.kind or request.advertise_addr or not is_usable:
            raise
    request.advertise_addr = host.login.address
    host.say(
        f"of its addresses, other nodes will use {request.advertise_addr}; --advertise-addr sets another"
    )
    return send()


def _enroll(
    client: Client,
    options: GlobalOptions,
    host: Host,
    request: pb.SwarmJoinRequest,
    role: str,
    former_nodes: Sequence[pb.Node],
) -> pb.Node:
    """Joins an installed host to the swarm, and returns its node once that is ready."""
    request = deepcopy(request)
    with host.step("demote the former node"):
        for former_node in former_nodes:
            replace.demote(client, host, former_node)
            # Until it has the labels, which constraints may exclude.
            request.availability = pb.NODE_AVAILABILITY_PAUSE
    with host.step("join the swarm"):
        if host.membership is None:
            node_id = _join(client, connect(options, host), role or "worker", request)
        else:
            node_id = host.membership.node_id
            _rejoin_if_down(client, options, host, client.get(pb.Node, node_id))
        return _settle(client, host, node_id, is_manager=role == "manager", former_nodes=former_nodes)


def _rejoin_if_down(client: Client, options: GlobalOptions, host: Host, node: pb.Node) -> None:
    """Joins a member again that is not Ready, which renews its certificate and tells it the managers."""
    if node.status.state == pb.NODE_STATE_READY:
        return
    daemon = connect(options, host)
    is_manager = node.spec.role == pb.NODE_ROLE_MANAGER or node.HasField("manager_status")
    try:
        _join(client, daemon, "manager" if is_manager else "worker", pb.SwarmJoinRequest())
        return
    except CliError as error:
        # Only the daemon knows whether it needs the join.
        if ALREADY_IN_SWARM not in str(error):
            raise
    if down_cause(node) == pb.DOWN_CAUSE_CERTIFICATE_EXPIRED and _lacks_session(options, host):
        raise Refused(
            "its certificate has expired, and its daemon does not renew that. If its clock is behind, set "
            f'it. If it runs 0.6 or older, run "swarmlet -H {host.destination.url} swarm leave --force", and '
            "add it again: it gets a new id, and keeps its labels"
        )


def _join(manager: Client, daemon: Client, role: str, request: pb.SwarmJoinRequest) -> str:
    """Joins the swarm, and returns the node's id.

    The token travels on ssh's standard input, like every request.
    """
    tokens = manager.get(pb.Cluster).join_tokens
    request.token = tokens.manager if role == "manager" else tokens.worker
    request.remote_address = manager.get(pb.Node, "self").manager_status.addr
    try:
        warn(daemon.once(daemon.local.Join, request, _MEMBERSHIP_TIMEOUT_SECONDS).warnings, "WARNING: ")
    except DaemonError as error:
        ports = "Firewalls between the nodes must allow TCP 2377, TCP 2378 and UDP 4789"
        is_silent = error.code.name in ("UNAVAILABLE", "DEADLINE_EXCEEDED")
        raise CliError(f"{error}\n{ports}" if is_silent else str(error)) from None
    return daemon.read(daemon.local.Info, pb.SwarmInfoRequest()).node_id


def _settle(
    client: Client,
    host: Host,
    node_id: str,
    *,
    is_manager: bool = False,
    former_nodes: Sequence[pb.Node] = (),
) -> pb.Node:
    """Labels the node, promotes it if needed, and waits until it is ready."""

    def edit(node: pb.Node) -> None:
        # A new node may have inherited the label of a former one, from a backup.
        if SSH_LABEL not in node.spec.labels or host.membership is None:
            node.spec.labels[SSH_LABEL] = str(host)
        if former_nodes and node.spec.availability == pb.NODE_AVAILABILITY_PAUSE:
            node.spec.availability = pb.NODE_AVAILABILITY_ACTIVE
        node.spec.labels.update({**replace.labels_of(former_nodes), **node.spec.labels})
        if is_manager:
            node.spec.role = pb.NODE_ROLE_MANAGER

    stored_node = client.get(pb.Node, node_id)
    edit(desired := deepcopy(stored_node))
    if desired != stored_node:
        client.update(pb.Node, node_id, edit)
    wait_until(lambda: why_not_ready(client.get(pb.Node, node_id)), _READY_TIMEOUT_SECONDS)
    return client.get(pb.Node, node_id)


def _add_to_context(options: GlobalOptions, host: Host) -> None:
    hosts, name = options.choose()
    if name and hosts.startswith("ssh://") and host.destination.url not in hosts.split(","):
        with user_errors():
            contexts.save(name, [*hosts.split(","), host.destination.url])
        host.say(f'added to the context "{name}"')


def _remove_from_context(options: GlobalOptions, host: Host, former_node: pb.Node) -> None:
    """Removes the destination of a former node, unless it leads to the host that replaces it."""
    hosts, name = options.choose()
    if name and hosts.startswith("ssh://"):
        host_names = {host.destination.host, host.hostname, *host.addresses}
        urls = hosts.split(",")
        kept_urls = [
            url for url in urls if not leads_to(url, former_node) or session.parse(url).host in host_names
        ]
        if kept_urls and kept_urls != urls:
            with user_errors():
                contexts.save(name, kept_urls)
