"""Three managers and a worker with the real Control, and fake hosts in place of ssh."""

import asyncio

from swarmlet import version
from swarmlet.api import pb
from swarmlet.client.remote.discovery import SSH_LABEL
from swarmlet.client.remote.session import Completed, SshFailed
from swarmlet.provision.host import Host
from tests.builders import a_node
from tests.unit.control.fakes import member

NAMES = ("one", "three", "two", "worker")
"""The first is the leader."""
IN_ORDER = ["worker", "three", "two", "one"]


def nodes(swarmlet_version=""):
    for name in NAMES:
        role = pb.NODE_ROLE_WORKER if name == "worker" else pb.NODE_ROLE_MANAGER
        node = a_node(name, id=name, role=role, labels={SSH_LABEL: f"root@{name}"})
        node.description.swarmlet_version = swarmlet_version or version.current()
        yield node


class Hosts:
    def __init__(self, cluster, monkeypatch):
        self.cluster = cluster
        cluster.fixture.consensus.members = [member(name) for name in NAMES[:3]]
        cluster.fixture.consensus.reached = set(NAMES[:3])
        self.restarted = []
        self.after_restart = lambda name: None
        self.broken = {}
        """The installed release of each host on which it does not start, by hostname."""
        self.logins = []
        """The ssh destinations that were tried."""
        self.refuses = lambda login: False
        monkeypatch.setattr("swarmlet.client.remote.session.run", self._log_in)
        monkeypatch.setattr(Host, "_run", lambda host, *words: self._step(host.destination.host, *words))
        monkeypatch.setattr(Host, "build_release", lambda host: [])
        monkeypatch.setattr(Host, "activate", lambda host: self._activate(host.destination.host))

    def edit(self, stored, change):
        def update(transaction):
            with transaction.edit(stored) as changed:
                change(changed)

        asyncio.run_coroutine_threadsafe(
            self.cluster.fixture.store.update(update), self.cluster.loop
        ).result()

    def set_state(self, name, state):
        self.edit(self.cluster.view.nodes.get(name), lambda node: setattr(node.status, "state", state))

    def set_version(self, name, text):
        node = self.cluster.view.nodes.get(name)
        self.edit(node, lambda node: setattr(node.description, "swarmlet_version", text))

    def labels(self):
        """Returns the label keys of all nodes and of the swarm, except the ssh label."""
        view = self.cluster.view
        return {key for owner in (*view.nodes, view.cluster()) for key in owner.spec.labels} - {SSH_LABEL}

    def _log_in(self, destination, command, stdin=b""):
        self.logins.append(str(destination))
        if self.refuses(str(destination)):
            raise SshFailed("Permission denied")
        return Completed(0, b"0 root", "")

    def _step(self, name, step, *words):
        boot = f"boot-{self.restarted.count(name)}"
        if step == "end_boot" and words == (boot,):
            self._restart(name)
        facts = {"system": "Linux", "apt": "yes", "systemd": "yes", "engine": "yes"}
        if name in self.broken:
            return {**facts, "member": "yes", "broken": "yes", "node_id": name, "release": self.broken[name]}
        return {**facts, "node": f"active,{name},", "boot": boot}

    def _activate(self, name):
        if self.broken.pop(name, None):
            self.set_state(name, pb.NODE_STATE_READY)
        self.set_version(name, version.current())
        self._restart(name)

    def _restart(self, name):
        self.restarted.append(name)
        self.after_restart(name)
