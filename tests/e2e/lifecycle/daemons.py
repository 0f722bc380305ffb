"""Real daemons in this process, each on a loopback address of its own, and what an operator does to them."""

import asyncio
import random
import tempfile
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.node.config import DaemonConfig
from swarmlet.node.daemon import Daemon
from swarmlet.raft.state import RaftSettings
from tests.freeport import free_port

MANAGER, WORKER = pb.NODE_ROLE_MANAGER, pb.NODE_ROLE_WORKER
TIMEOUT_SECONDS = 90
_UNUSED_HOST = "127.0.7.250"
# All daemons share one event loop, which a busy machine may stall.
_RAFT = RaftSettings(heartbeat_seconds=0.2, election_seconds_min=1.0, election_seconds_max=2.0)


class Daemons:
    """Hosts are named by letters."""

    def __init__(self, directory):
        self.running = {}
        """The nodes of the daemons that run."""
        self._daemons = {}
        self.ids = {}
        """The node ids of the hosts that are in the swarm."""
        self._directory, self._port = directory, free_port()
        self._addresses, self._numbers = {}, count(1)
        self._unlock_keys = []

    async def start(self, name, *, is_mistyped=False, is_moved=False, hosts=None):
        """Starts a daemon, at a new address or with an --advertise-addr that leads nowhere if requested.

        `hosts`: those of --listen-addr and --advertise-addr.
        """
        if hosts:
            self._addresses[name] = f"{hosts[1]}:{self._port}"
        elif is_moved or name not in self._addresses:
            self._addresses[name] = f"127.0.7.{next(self._numbers)}:{self._port}"
        config = DaemonConfig(
            state_dir=self._directory / name,
            socket=self._directory / f"{name}.sock",
            docker_socket="none",
            dashboard_addr="none",
            runtime="process",
            hostname=name,
            listen_addr=f"{hosts[0]}:{self._port}" if hosts else self._addresses[name],
            advertise_addr=f"{_UNUSED_HOST}:{self._port}" if is_mistyped else self._addresses[name],
            raft=_RAFT,
        )
        daemon = self._daemons[name] = Daemon(config, rng=random.Random())
        node = self.running[name] = daemon.node
        await daemon.start()
        # A manager that was away during a rotation needs an earlier key.
        for key in reversed(self._unlock_keys):
            if node.info().local_node_state == pb.LOCAL_NODE_STATE_LOCKED:
                with suppress(SwarmletError):
                    await node.unlock(pb.SwarmUnlockRequest(unlock_key=key))
        return node

    async def stop(self, name):
        del self.running[name]
        await self._daemons.pop(name).stop()

    async def restart(self, name, **options):
        await self.stop(name)
        await self.start(name, **options)

    async def mistype_address(self, name):
        """Runs the daemon with a wrong address until the others could learn that, and corrects the flag."""
        await self.restart(name, is_mistyped=True)

        def has_spread():
            swarms = [node.swarm for other, node in self.running.items() if other != name and node.swarm]
            return all(f"{_UNUSED_HOST}:{self._port}" in swarm.membership.managers for swarm in swarms)

        await within(6, has_spread)
        await self.restart(name)

    async def join(self, name, role):
        leader = await self.until_leader()
        tokens = (await (await self.control()).get_cluster(pb.GetClusterRequest())).cluster.join_tokens
        token = tokens.manager if role == MANAGER else tokens.worker
        node = self.running.get(name) or await self.start(name)
        try:
            await node.join(pb.SwarmJoinRequest(remote_address=leader.address, token=token))
        finally:
            if node.swarm is not None:
                self.ids[name] = node.swarm.identity.node_id

    async def set_role(self, name, role, *, force=False):
        control = await self.control()
        node = (await control.get_node(pb.GetNodeRequest(reference=self.ids[name]))).node
        update = pb.UpdateNodeRequest(
            node_id=node.id, version=node.version.index, spec=node.spec, force=force
        )
        update.spec.role = role
        await control.update_node(update)

    async def remove(self, name):
        await (await self.control()).remove_node(pb.RemoveNodeRequest(node_id=self.ids[name], force=True))

    async def rotate(self, what):
        """Rotates the "root" certificate, the join "tokens", or the unlock "key", which enables autolock."""
        control = await self.control()
        cluster = (await control.get_cluster(pb.GetClusterRequest())).cluster
        update = pb.UpdateClusterRequest(version=cluster.version.index, spec=cluster.spec)
        update.rotate_manager_token = update.rotate_worker_token = what == "tokens"
        update.spec.ca_config.force_rotate += what == "root"
        if what == "key":
            update.rotate_unlock_key = cluster.spec.encryption_config.auto_lock_managers
            update.spec.encryption_config.auto_lock_managers = True
        await control.update_cluster(update)

    async def note_unlock_key(self):
        key = (await (await self.control()).get_unlock_key(pb.GetUnlockKeyRequest())).unlock_key
        if key and key not in self._unlock_keys:
            self._unlock_keys.append(key)

    def manager(self, name):
        swarm = self.running[name].swarm if name in self.running else None
        return swarm and swarm.manager

    def leader(self):
        managers = filter(None, map(self.manager, self.running))
        return next((manager for manager in managers if manager.raft.is_leader), None)

    def name_of(self, manager):
        return next(name for name in self.running if self.manager(name) is manager)

    async def control(self):
        return self.running[self.name_of(await self.until_leader())].control()

    async def until_leader(self):
        """Returns the leader, once a majority has confirmed it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                while True:
                    if leader := self.leader():
                        with suppress(SwarmletError):
                            await leader.raft.barrier()
                            if leader is self.leader():
                                return leader
                    await asyncio.sleep(0.1)
        raise AssertionError("the managers have lost their quorum")

    async def until_settled(self):
        """Waits until every node is Ready in its role, and knows where the managers are."""
        assert await within(TIMEOUT_SECONDS, lambda: not any(self._problems())), list(self._problems())

    async def check_each_leader(self):
        """Checks that the swarm works whichever manager leads."""
        await self.until_settled()
        for name in list(filter(self.manager, self.running)):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                while (leader := await self.until_leader()) is not self.manager(name):
                    await leader.raft.transfer_leadership(self.ids[name])
            await self.until_settled()
            for other in filter(self.manager, self.running):
                await self.running[other].control().list_nodes(pb.ListNodesRequest())

    def _problems(self):
        if (leader := self.leader()) is None:
            yield "there is no leader"
            return
        view, managers = leader.store.view, {}
        for name, node_id in self.ids.items():
            node, swarm = view.nodes.get(node_id) or pb.Node(), self.running[name].swarm
            if swarm is None or not swarm.is_connected or node.status.state != pb.NODE_STATE_READY:
                yield f"{name} is not Ready"
            elif swarm.identity.role != node.spec.role or bool(swarm.manager) != (node.spec.role == MANAGER):
                yield f"{name} does not have its role"
            elif not set(swarm.membership.managers) >= set(leader.raft.core.members.values()):
                yield f"{name} does not know all managers"
            if node.spec.role == MANAGER:
                managers[node_id] = self._addresses[name]
        if leader.raft.core.members != managers or leader.raft.reachable() != set(managers):
            yield f"the Raft group is {leader.raft.core.members}, and should be {managers}"
        if view.cluster().root_rotation_in_progress:
            yield "the root rotation does not end"


@asynccontextmanager
async def swarm_of(managers, workers="", **options):
    """Yields a swarm with a node for each letter. The first manager leads, and starts with `options`."""
    with tempfile.TemporaryDirectory() as directory:
        daemons = Daemons(Path(directory))
        try:
            first = await daemons.start(managers[0], **options)
            daemons.ids[managers[0]] = (await first.init(pb.SwarmInitRequest())).node_id
            for name in managers[1:] + workers:
                await daemons.join(name, MANAGER if name in managers else WORKER)
            await daemons.until_settled()
            yield daemons
        finally:
            for name in list(daemons.running):
                await daemons.stop(name)


async def within(seconds, condition):
    """Returns whether the condition comes to hold in time."""
    for _ in range(int(seconds * 10)):
        if condition():
            return True
        await asyncio.sleep(0.1)
    return False
