"""Creates the first objects of a new swarm: its root and the identity of its first manager.

Also validates and applies the settings given with `--force-new-cluster`. Called by the daemon.
"""

import asyncio
import random
from contextlib import suppress
from copy import deepcopy
from datetime import datetime

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.ids import new_id
from swarmlet.api.networks import DEFAULT_SUBNET_SIZE
from swarmlet.ca.custom_root import provided_root
from swarmlet.ca.identity import Identity, new_key_and_csr
from swarmlet.ca.root import RootCA, node_lifetime
from swarmlet.control.interface import ControlInterface
from swarmlet.control.membership.bootstrap import address_plan, initial_spec, write_initial_cluster
from swarmlet.node.config import DaemonConfig
from swarmlet.node.host.advertise import requested_listen_address
from swarmlet.node.state.directory import StateDir
from swarmlet.node.state.keystore import KeyStore
from swarmlet.node.swarm import SwarmNode
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import bootstrap
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

LEADER_SECONDS = 20.0
USABLE_TIMEOUT_SECONDS = 5.0


def root_for(request: pb.SwarmInitRequest, config: DaemonConfig, now: datetime) -> RootCA:
    """The user's root CA, or a new one. Also validates the rest of the request, before anything is created.

    Raises InvalidArgument.
    """
    initial_spec(request, CHECKS, cert_expiry_min=config.cert_expiry_min)
    address_plan(request)
    if request.ca_cert_pem or request.ca_key_pem:
        return provided_root(request.ca_cert_pem, request.ca_key_pem, now)
    return RootCA.create(now)


def check_forced(
    request: pb.SwarmInitRequest, config: DaemonConfig, listen: str, cluster: pb.Cluster | None, now: datetime
) -> None:
    """Raises InvalidArgument if a `--force-new-cluster` request is invalid, or changes a fixed setting."""
    root_for(request, config, now)
    if request.listen_addr and requested_listen_address(request.listen_addr, config) != listen:
        raise InvalidArgument(
            f"--listen-addr cannot be changed by --force-new-cluster: this manager listens on {listen}; "
            "restart its daemon with another --listen-addr"
        )
    if cluster is None:
        return
    desired = address_plan(request)
    # Docker's clients always send a subnet size.
    has_size = request.default_addr_pool or request.subnet_size not in (0, DEFAULT_SUBNET_SIZE)
    current = address_plan(
        pb.SwarmInitRequest(
            default_addr_pool=cluster.default_addr_pool,
            subnet_size=cluster.subnet_size,
            data_path_port=cluster.data_path_port,
        )
    )
    for flag, is_given, field in (
        ("--default-addr-pool", request.default_addr_pool, "default_addr_pool"),
        ("--default-addr-pool-mask-length", has_size, "subnet_size"),
        ("--data-path-port", request.data_path_port, "data_path_port"),
    ):
        if is_given and getattr(desired, field) != getattr(current, field):
            raise InvalidArgument(f"{flag} cannot be changed by --force-new-cluster: networks depend on it")


async def apply_settings(request: pb.SwarmInitRequest, control: ControlInterface, node_id: str) -> None:
    """Changes the settings that a request for a forced new cluster names. Raises SwarmletErrors."""
    cluster = (await control.get_cluster(pb.GetClusterRequest())).cluster
    spec = deepcopy(cluster.spec)
    spec.ca_config.MergeFrom(
        pb.CAConfig(
            node_cert_expiry_ns=request.cert_expiry_ns,
            signing_ca_cert=request.ca_cert_pem.decode(errors="replace"),
            signing_ca_key=request.ca_key_pem.decode(errors="replace"),
        )
    )
    spec.dispatcher.MergeFrom(pb.DispatcherConfig(heartbeat_period_ns=request.dispatcher_heartbeat_ns))
    spec.raft.MergeFrom(
        pb.RaftConfig(snapshot_interval=request.snapshot_interval, election_tick=request.election_tick)
    )
    if request.HasField("task_history_limit"):
        spec.orchestration.task_history_retention_limit = request.task_history_limit
    if request.HasField("auto_lock"):
        spec.encryption_config.auto_lock_managers = request.auto_lock
    if request.acme.ByteSize():
        spec.acme.MergeFrom(request.acme)
    if spec != cluster.spec:
        await control.update_cluster(pb.UpdateClusterRequest(version=cluster.version.index, spec=spec))
    if request.HasField("availability"):
        node = (await control.get_node(pb.GetNodeRequest(reference=node_id))).node
        update = pb.UpdateNodeRequest(node_id=node_id, version=node.version.index, spec=node.spec)
        update.spec.availability = request.availability
        await control.update_node(update)


def first_manager(
    root: RootCA, cluster_id: str, cert_expiry_ns: int, now: datetime, rng: random.Random
) -> Identity:
    """The identity of a new node that is the only manager of its cluster.

    After a backup was restored it is a new one too: the node that wrote the backup may come back.
    """
    key, csr = new_key_and_csr()
    certificate = root.sign(
        csr,
        node_id=new_id(rng),
        role=pb.NODE_ROLE_MANAGER,
        cluster_id=cluster_id,
        now=now,
        lifetime=node_lifetime(cert_expiry_ns),
    )
    return Identity.from_pem(certificate_pem=certificate, key_pem=key, root_pem=root.certificate_pem)


def found_group(state: StateDir, keystore: KeyStore, member: pb.RaftMember) -> None:
    """Writes the log of a raft group that has only this member."""
    files = RaftFiles(state.raft, keystore.keys.ring)
    bootstrap(files, member)
    files.journal.close()


async def found_cluster(
    swarm: SwarmNode, root: RootCA, request: pb.SwarmInitRequest, lock: pb.ManagerLock, config: DaemonConfig
) -> None:
    """Stores a new swarm's initial objects once this manager leads, and waits until the swarm is usable."""
    manager = swarm.manager
    assert manager is not None
    await manager.wait_until_leading(LEADER_SECONDS)
    await write_initial_cluster(
        manager.store,
        checks=CHECKS,
        root_ca=root,
        cluster_id=swarm.identity.cluster_id,
        node_id=swarm.identity.node_id,
        hostname=config.node_name,
        address=swarm.membership.advertise_addr,
        options=request,
        rng=random.SystemRandom(),
        cert_expiry_min=config.cert_expiry_min,
        unlock_key=lock.unlock_key,
    )
    await until_usable(manager.store, swarm.identity.node_id)


async def founded[Founded: (pb.SwarmInitResponse, pb.RestoreResponse)](
    swarm: SwarmNode, response: type[Founded]
) -> Founded:
    """Waits until this manager leads, and returns a response with its id, its address and the join tokens."""
    assert swarm.manager is not None
    await swarm.manager.wait_until_leading(LEADER_SECONDS)
    cluster = swarm.manager.store.view.cluster()
    assert cluster is not None
    return response(
        node_id=swarm.identity.node_id,
        worker_join_token=cluster.join_tokens.worker,
        manager_join_token=cluster.join_tokens.manager,
        join_address=swarm.membership.advertise_addr,
    )


async def until_usable(store: Store, node_id: str) -> None:
    """Returns once the new swarm has its ingress network and its node has reported its state.

    Scripts rely on both at once: they replace that network, and list the nodes. Also returns,
    without an error, after USABLE_TIMEOUT_SECONDS.
    """
    with suppress(TimeoutError), store.watching(_concerns_network_or_node) as watcher:
        async with asyncio.timeout(USABLE_TIMEOUT_SECONDS):
            while not _is_usable(store.view, node_id):
                await watcher.next()


def _is_usable(view: Tables, node_id: str) -> bool:
    """Whether the node has reported its state, and the ingress network exists."""
    node = view.nodes.get(node_id)
    is_known = node is not None and node.status.state != pb.NODE_STATE_UNKNOWN
    return is_known and view.networks.count("ingress", True) > 0


def _concerns_network_or_node(change: ObjectChange) -> bool:
    return isinstance(change.current, (pb.Network, pb.Node))
