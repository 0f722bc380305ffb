"""Keeps a context's list of managers current, from what one of them knows.

Only addresses are learned. Whether a host's key is trusted is left to ssh, as for every other host.
"""

import contextlib
import os
import sys
from collections.abc import Sequence

from swarmlet.api.v1 import control_pb2
from swarmlet.api.wire import STALE_METADATA
from swarmlet.client import contexts
from swarmlet.client.remote.dial import INFO_TIMEOUT_SECONDS
from swarmlet.client.remote.ssh import Destination
from swarmlet.transport.ttrpc.blocking import CallFailed, Connection, StatusCode
lazy from swarmlet.api import pb
lazy from swarmlet.api.pb import Node

SSH_LABEL = "swarmlet.ssh"
"""A node's label with the [user@]host[:port] that it was added by."""


def update(
    name: str,
    configured_hosts: Sequence[str],
    before: contexts.Learned,
    host: Destination,
    connection: Connection,
    info: control_pb2.SwarmInfoResponse,
) -> contexts.Learned:
    """Refreshes, stores and returns the learned managers of the context `name`.

    `host` has responded with `info`. Never fails: if the query does, `before` is returned.
    """
    members = {manager.node_id for manager in info.managers}
    if set(before.managers.values()) == members and before.managers.get(host.url) == info.node_id:
        return before
    request = control_pb2.ListNodesRequest(filters=[pb.Filter(key="role", values=["manager"])])
    try:
        response = connection.call(
            "/swarmlet.v1.Control/ListNodes",
            request.SerializeToString(),
            INFO_TIMEOUT_SECONDS,
            ((STALE_METADATA, "1"),),
        )
    except CallFailed as error:
        if error.code() is StatusCode.DEADLINE_EXCEEDED:
            # The late response would be taken for that of the next call.
            connection.shut()
        return before
    nodes = [node for node in control_pb2.ListNodesResponse.FromString(response).nodes if node.id in members]
    after = learn(configured_hosts, before, host, info, nodes)
    if after != before:
        # The configuration may be read-only, as in a CI job.
        with contextlib.suppress(OSError, ValueError):
            contexts.save_learned(name, after)
        new = [url for url in after.managers if url not in (*configured_hosts, *before.managers)]
        if new and sys.stderr.isatty() and "_SWARMLET_COMPLETE" not in os.environ:
            print(
                f'The context "{name}" now also has {", ".join(new)}. '
                "Log in once with ssh, if it does not know their keys yet.",
                file=sys.stderr,
            )
    return after


def learn(
    configured_hosts: Sequence[str],
    before: contexts.Learned,
    host: Destination,
    info: control_pb2.SwarmInfoResponse,
    nodes: Sequence[Node],
) -> contexts.Learned:
    """Returns a URL for each of the manager `nodes`: the user's own if there is one, else one like `host`."""
    if before.cluster_id != info.cluster_id:
        before = contexts.Learned()
    present = {node.id for node in nodes}
    managers = {url: node_id for url, node_id in before.managers.items() if node_id in present}
    managers[host.url] = info.node_id
    for url in configured_hosts:
        if url not in managers and (node := next((n for n in nodes if leads_to(url, n)), None)):
            managers[url] = node.id
    named = {node_id for url, node_id in managers.items() if url in configured_hosts}
    managers = {
        url: node_id for url, node_id in managers.items() if url in configured_hosts or node_id not in named
    }
    reached_node = next((node for node in nodes if node.id == info.node_id), None)
    for node in nodes:
        if (
            reached_node is not None
            and node.id not in managers.values()
            and (url := _url_of(node, host, reached_node))
        ):
            managers.setdefault(url, node.id)
    removed = [
        url for url in configured_hosts if url not in managers and url in (*before.managers, *before.removed)
    ]
    return contexts.Learned(info.cluster_id, managers, removed)


def leads_to(url: str, node: Node) -> bool:
    """Whether the URL has the node's name or address, or the host that it was added by."""
    destination, label = Destination(url), _parse_ssh_label(node)
    is_named = destination.host in (node.status.addr, _manager_host(node), node.description.hostname)
    return is_named or (
        label is not None and (label.host, label.port) == (destination.host, destination.port)
    )


def _url_of(node: Node, host: Destination, reached_node: Node) -> str:
    """Derives the ssh URL of `node` from `host`, which leads to `reached_node`; empty if there is none."""
    label, own_label = _parse_ssh_label(node), _parse_ssh_label(reached_node)
    # A label may be a name from somebody else's SSH configuration.
    prefers_address = (
        host.host == _manager_host(reached_node) and own_label is not None and own_label.host != host.host
    )
    destination = Destination(host.url)
    if label is not None and not prefers_address:
        destination.host, destination.port = label.host, label.port
        if own_label is not None and own_label.user == host.user:
            destination.user = label.user
    else:
        destination.host = _manager_host(node)
        if destination.host.startswith("127.") or destination.host == "::1":
            return ""
    try:
        return Destination(destination.url).url
    except ValueError:
        return ""


def _parse_ssh_label(node: Node) -> Destination | None:
    try:
        return Destination(node.spec.labels.get(SSH_LABEL, ""))
    except ValueError:
        return None


def _manager_host(node: Node) -> str:
    return node.manager_status.addr.rpartition(":")[0].strip("[]")
