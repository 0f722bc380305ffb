"""Fakes the hosts behind ssh, and the leader's part in joins, drains and demotions.

The commands, their client and the swarm's Control are real.
"""

import asyncio
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace

from click.testing import CliRunner

from swarmlet.api import pb
from swarmlet.api.wire import ALREADY_IN_SWARM
from swarmlet.cli.root import cli
from swarmlet.client import contexts
from swarmlet.client.client import Client
from swarmlet.client.errors import CannotConnect
from swarmlet.client.options import GlobalOptions
from swarmlet.client.remote import session
from swarmlet.provision import waiting
from swarmlet.provision.host import Host, Login, Membership
from swarmlet.transport.ttrpc.blocking import CallFailed, StatusCode
from tests.builders import NOW, a_node, an_id
from tests.unit.control.fakes import member

MANAGER, WORKER = pb.NODE_ROLE_MANAGER, pb.NODE_ROLE_WORKER
DOWN = pb.NODE_STATE_DOWN


class Interrupted(BaseException):
    """Simulates that the command is killed."""


@dataclass
class Server:
    hostname: str
    node_id: str = ""
    is_installed: bool = False
    volumes: list = field(default_factory=list)
    needs_join: bool = False
    """Whether it is a member whose certificate has expired, or which has lost its managers."""
    renewed_with: str = ""
    state: str = "active"


class Servers:
    """Fake hosts by address. Managers that `node` adds also enter the client's context "prod"."""

    def __init__(self, cluster, monkeypatch, directory):
        self.cluster = cluster
        self.consensus = cluster.fixture.consensus
        self.consensus.members, self.consensus.reached = [], set()
        self.by_address = {}
        self.changes_left = None
        """The number of changes after which the command is interrupted."""
        self.voters_at_join = []
        self.on_install = lambda: None
        self.change(_set_tokens)
        monkeypatch.setenv("SWARMLET_CONFIG", str(directory / "config"))
        monkeypatch.setenv("SWARMLET_CONTEXT", "prod")
        monkeypatch.delenv("SWARMLET_HOST", raising=False)
        monkeypatch.setattr(waiting, "_POLL_SECONDS", 0.001)
        monkeypatch.setattr(session, "share", self._server_at)
        monkeypatch.setattr(GlobalOptions, "connect", lambda options: _Client(self, options))
        monkeypatch.setattr(Host, "login", property(lambda host: Login("root", True, host.destination.host)))
        for name in ("check", "install", "uninstall"):
            step = getattr(self, f"_{name}")
            monkeypatch.setattr(Host, name, lambda host, step=step, **_: step(host), raising=False)
        monkeypatch.setattr(Host, "check_new", lambda host, **_: None)

    def run(self, line, **kwargs):
        return CliRunner().invoke(cli, line.split(), prog_name="swarmlet", catch_exceptions=False, **kwargs)

    def node(self, number, role=MANAGER, *, name="", is_down=False, **fields):
        """Adds a node at 10.0.0.NUMBER; one that is down has no server."""
        name, address = name or f"node{number}", f"10.0.0.{number}"
        node = a_node(name, role=role, id=an_id("node") if self.by_address else "one", **fields)
        node.created_at.FromDatetime(NOW)
        node.status.addr, node.spec.labels["swarmlet.ssh"] = address, f"root@{address}"
        if is_down:
            node.status.state = DOWN
        else:
            self.by_address[address] = Server(name, node.id, is_installed=True)
        if role == MANAGER:
            contexts.save("prod", [*contexts.hosts_of("prod"), f"ssh://root@{address}"])
        self._admit(node)
        return node

    def create(self, *objects):
        self.change(lambda transaction: [transaction.create(stored) for stored in objects])

    def change(self, edit):
        asyncio.run_coroutine_threadsafe(self.cluster.fixture.store.update(edit), self.cluster.loop).result()

    def nodes(self):
        """Returns a line per node: its name, its address, and whether it is down, unavailable or a voter."""
        voters = {voter.node_id for voter in self.consensus.members}
        return sorted(
            f"{node.description.hostname} {node.status.addr}"
            + " down" * (node.status.state == DOWN)
            + " unavailable" * (node.spec.availability != pb.NODE_AVAILABILITY_ACTIVE)
            + " votes" * (node.id in voters)
            for node in self.cluster.view.nodes
        )

    def context(self):
        return [url.removeprefix("ssh://root@") for url in contexts.hosts_of("prod")]

    def changed(self):
        """Reconciles as the leader would, and raises `Interrupted` when `changes_left` runs out."""
        self.change(self._reconcile)
        if self.changes_left is not None:
            self.changes_left -= 1
            if self.changes_left <= 0:
                self.changes_left = None
                raise Interrupted

    def join(self, address, request):
        server, tokens = self.by_address[address], self.cluster.view.cluster().join_tokens
        if server.node_id:
            if not server.needs_join:
                raise CallFailed(StatusCode.UNAVAILABLE, ALREADY_IN_SWARM)
            server.needs_join, server.renewed_with = False, request.token
            self.consensus.reached |= {server.node_id}
            self.change(partial(_set_ready, server.node_id))
            return pb.SwarmJoinResponse()
        role = MANAGER if request.token == tokens.manager else WORKER
        node = a_node(server.hostname, role=role, availability=request.availability)
        node.status.addr, server.node_id = address, node.id
        node.description.volumes.names.extend(server.volumes)
        self.voters_at_join.append(len(self.consensus.members))
        self._admit(node)
        self.changed()
        return pb.SwarmJoinResponse()

    def leave(self, address):
        server = self.by_address[address]
        assert server.node_id not in {voter.node_id for voter in self.consensus.members}

        def lose(transaction):
            if node := transaction.get(pb.Node, server.node_id):
                with transaction.edit(node) as changed:
                    changed.status.state = DOWN

        self.change(lose)
        server.node_id = ""
        self.changed()
        return pb.SwarmLeaveResponse()

    def _admit(self, node):
        if node.spec.role == MANAGER:
            node.manager_status.addr = f"{node.status.addr}:2377"
            node.manager_status.reachability = pb.REACHABILITY_REACHABLE
            self.consensus.members.append(member(node.id))
            self.consensus.reached |= {node.id} if node.status.state != DOWN else set()
        self.create(node)

    def _reconcile(self, transaction):
        for node in transaction.view.nodes:
            if node.spec.role == WORKER and node.HasField("manager_status"):
                self.consensus.members = [m for m in self.consensus.members if m.node_id != node.id]
                with transaction.edit(node) as changed:
                    changed.ClearField("manager_status")
            if node.spec.availability == pb.NODE_AVAILABILITY_DRAIN:
                for task in transaction.view.tasks.find("node", node.id):
                    transaction.delete(pb.Task, task.id)

    def _server_at(self, destination):
        if destination.host not in self.by_address:
            raise session.SshFailed("No route to host")
        return self.by_address[destination.host]

    def _check(self, host):
        with host.step("connect"):
            server = self._server_at(host.destination)
        host._facts = {"hostname": server.hostname}
        cluster_id = self.cluster.view.cluster().id
        host.membership = Membership(server.state, server.node_id, cluster_id) if server.node_id else None

    def _install(self, host):
        self.on_install()
        self._server_at(host.destination).is_installed = True
        self.changed()

    def _uninstall(self, host):
        server = self._server_at(host.destination)
        assert not server.node_id
        server.is_installed = False
        self.changed()


def _set_ready(node_id, transaction):
    with transaction.edit(transaction.get(pb.Node, node_id)) as changed:
        changed.status.state = pb.NODE_STATE_READY


def _set_tokens(transaction):
    with transaction.edit(transaction.view.cluster()) as changed:
        changed.join_tokens.manager, changed.join_tokens.worker = "manager", "worker"


class _Client(Client):
    """Reaches the one Control through the first of its hosts that is a manager, and only while it is one."""

    def __init__(self, servers, options):
        super().__init__(str(servers.cluster.socket), 5, is_patient=False, stale=False, answer_bytes_max=None)
        self._servers = servers
        destinations = map(session.parse, options.choose()[0].split(","))
        self._destinations = [target for target in destinations if target.host in servers.by_address]
        if not self._destinations:
            raise CannotConnect("No route to host")
        self.local = SimpleNamespace(
            Info=lambda *_, **__: pb.SwarmInfoResponse(node_id=self._node_id, control_available=self._votes),
            Join=lambda request, **_: servers.join(self.remote.host, request),
            Leave=lambda *_, **__: servers.leave(self.remote.host),
        )

    @property
    def remote(self):
        voters = {voter.node_id for voter in self._servers.consensus.members}
        return min(self._destinations, key=lambda d: self._servers.by_address[d.host].node_id not in voters)

    @property
    def _node_id(self):
        return self._servers.by_address[self.remote.host].node_id

    @property
    def _votes(self):
        return self._node_id in {voter.node_id for voter in self._servers.consensus.members}

    def _send_request(self, way, method, **fields):
        if not self._votes:
            raise CannotConnect("This node is not a swarm manager")
        if fields.get("reference") == "self":
            fields["reference"] = self._node_id
        response = super()._send_request(way, method, **fields)
        if method.startswith(("Update", "Remove")):
            self._servers.changed()
        return response
