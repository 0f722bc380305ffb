"""Finds the hosts of nodes: how this user logs in to each through ssh."""

import contextlib
import functools
from collections.abc import Callable, Sequence

from swarmlet.api import pb
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, fail_with, failures_of
from swarmlet.client.options import GlobalOptions
from swarmlet.client.remote.discovery import SSH_LABEL
from swarmlet.provision.host import Host, Refused, hosts_from


class HostFinder:
    def __init__(self, client: Client, options: GlobalOptions, command: str) -> None:
        """Creates a finder. `command`, such as "node upgrade", is named in its errors."""
        self._client = client
        self._options = options
        self._command = command

    def find(self, names: Sequence[str], is_due: Callable[[pb.Node], bool]) -> dict[str, Host]:
        """Returns the checked hosts of the nodes for which `is_due`, by the nodes' ids.

        `names` are nodes or [user@]host[:port]; none: all nodes. Raises CliError with all failures.
        """
        nodes = {node.id: node for node in self._client.find(pb.Node)}
        node_names = {name for node in nodes.values() for name in (node.id, node.description.hostname)}
        named = [self._client.get(pb.Node, name) for name in names if name in node_names]
        hosts: dict[str, Host] = {}

        def add_host(host: Host) -> None:
            node_id = _check(host, list(nodes))
            if is_due(nodes[node_id]):
                hosts[node_id] = host

        def add_node(node: pb.Node) -> None:
            if is_due(node) and node.id not in hosts:
                hosts[node.id] = self.host_of(node)

        failures = failures_of(add_host, hosts_from(name for name in names if name not in node_names))
        fail_with(failures + failures_of(add_node, named if names else nodes.values()))
        return hosts

    def host_of(self, node: pb.Node, check: Callable[[Host], object] | None = None) -> Host:
        """Returns the checked host at the first of its destinations that works. Raises CliError."""
        failures = []
        for host in hosts_from(self.destinations_of(node)):
            try:
                (check or functools.partial(_check, node_ids=[node.id]))(host)
                return host
            except CliError as error:
                failures.append(str(error))
        hint = f"If {node.description.hostname} is reached another way, give that: {self._command} USER@HOST"
        raise CliError("\n".join([*failures, hint]))

    def destinations_of(self, node: pb.Node) -> list[str]:
        """Returns the node's ssh destinations, the likeliest first.

        A failed login may ask for a password, or get the user banned. The label has the login of whoever
        added the node, who may be somebody else, and perhaps a name that only their ssh configuration knows.
        """
        label = node.spec.labels.get(SSH_LABEL, "")
        if self._client.remote is None:
            return [label or node.status.addr]
        own_remote = self._client.remote
        user, _, label_host = label.rpartition("@")
        at_address, at_place = (
            f"{own_remote.user}@{target}".removeprefix("@") for target in (node.status.addr, label_host)
        )
        manager_label = self._client.get(pb.Node, "self").spec.labels.get(SSH_LABEL, "")
        if not label:
            destinations = [at_address]
        elif manager_label == str(own_remote):
            destinations = [label]
        elif manager_label.rpartition("@")[0] == user:
            # The node was added with the same login as the manager, so this user's probably works on both.
            destinations = [at_place, label, at_address]
        else:
            destinations = [label, at_place, at_address]
        return [self.context_hosts[node.id], *destinations] if node.id in self.context_hosts else destinations

    @functools.cached_property
    def context_hosts(self) -> dict[str, str]:
        """The hosts of the context that answer, by their nodes' ids."""
        hosts_by_node = {}
        for url in self._options.choose()[0].split(","):
            with contextlib.suppress(CliError):
                daemon = self._options._replace(host=url, context="").connect()
                hosts_by_node[daemon.read(daemon.local.Info, pb.SwarmInfoRequest()).node_id] = str(
                    daemon.remote
                )
        return hosts_by_node


def _check(host: Host, node_ids: Sequence[str]) -> str:
    """Checks that the host is one of these nodes, and returns which. Raises StepFailed."""
    host.check()
    with host.step("check the host"):
        host.check_starts()
        if host.membership is not None and not host.membership.node_id:
            raise CliError(
                'its daemon is stopped, locked or does not answer: see "systemctl status swarmlet" there'
            )
        if host.membership is None or host.membership.node_id not in node_ids:
            raise Refused(f"it is not {'the' if len(node_ids) == 1 else 'a'} node of this swarm")
        return host.membership.node_id
