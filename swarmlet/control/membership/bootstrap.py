"""Bootstraps the state of a swarm: a new one, or one that is recovered from a single manager."""

import ipaddress
import random
from collections.abc import Sequence
from copy import deepcopy
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.defaults import CLUSTER_NAME
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.ids import new_id
from swarmlet.api.networks import (
    DEFAULT_ADDRESS_POOL,
    DEFAULT_SUBNET_SIZE,
    ENCRYPTED_DATA_PATH_PORT,
    VXLAN_PORT,
)
from swarmlet.api.wire import ELECTION_TICKS
from swarmlet.ca import tokens
from swarmlet.ca.root import CERT_EXPIRY_MIN, NODE_LIFETIME, RootCA
from swarmlet.ca.rotation import tls_info
from swarmlet.control.resources.clusters import (
    require_cluster,
    set_unlock_key,
    validate_cluster_changes,
    validate_cluster_spec,
)
from swarmlet.control.validation.admission import AdmissionChecks
from swarmlet.raft.state import RaftSettings
from swarmlet.rules.nodes.joins import is_unfinished_join
from swarmlet.rules.nodes.renewal_grace import has_expired, set_grace
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables
from swarmlet.transport.addresses import host_of

HEARTBEAT_NS = 10**9
TASK_HISTORY_LIMIT = 5
SNAPSHOT_INTERVAL = 10_000
"""Log entries between snapshots of the managers' state."""
DATA_PATH_PORTS = range(1024, 49152)
SUBNET_SIZE_MAX = 29
"""Leaves six addresses: smaller subnets are useless for services."""


async def write_initial_cluster(
    store: Store,
    *,
    cluster_id: str,
    node_id: str,
    hostname: str,
    address: str,
    root_ca: RootCA,
    rng: random.Random,
    options: pb.SwarmInitRequest,
    checks: AdmissionChecks,
    unlock_key: bytes = b"",
    cert_expiry_min: timedelta = CERT_EXPIRY_MIN,
) -> pb.Cluster:
    """Makes the cluster object and this first manager's node; returns the stored cluster.

    `address` is the manager's host:port. If a cluster is already stored, nothing is changed, so that a node
    that crashed during its init may repeat it. `rng` generates the join tokens: outside of simulations
    random.SystemRandom(). `unlock_key` is for autolock, for which one is generated if none is given. Raises
    InvalidArgument for options out of range, and what the store raises.
    """
    cluster = pb.Cluster(
        id=cluster_id,
        spec=initial_spec(options, checks, cert_expiry_min=cert_expiry_min),
        tls_info=tls_info(root_ca.certificate_pem),
        feature_level=FEATURE_LEVEL,
    )
    cluster.MergeFrom(address_plan(options))
    cluster.root_ca.certificate_pem = root_ca.certificate_pem
    cluster.root_ca.private_key_pem = root_ca.private_key_pem
    cluster.join_tokens.worker = tokens.generate(root_ca.digest(), rng)
    cluster.join_tokens.manager = tokens.generate(root_ca.digest(), rng)
    cluster.unlock_key = unlock_key
    set_unlock_key(cluster, rng=rng)
    node = new_node(
        node_id, pb.NODE_ROLE_MANAGER, availability=options.availability, hostname=hostname, address=address
    )
    _make_leader(node, address)

    def write(transaction: Transaction) -> None:
        if transaction.view.cluster() is None:
            transaction.create(cluster)
            transaction.create(node)

    await store.update(write)
    return require_cluster(store.view)


def single_manager_transaction(
    view: Tables, *, node_id: str, address: str, hostname: str, now: datetime, rng: random.Random
) -> pb.Transaction:
    """Makes `node_id` the only manager, creating its node if it is missing; all others become workers.

    After a disaster, managers that are gone may come back with a history of their own: they stay workers
    until someone promotes them again. `address` is the manager's host:port.
    """
    draft = Transaction(view, lambda: new_id(rng))
    is_restore = view.nodes.get(node_id) is None
    for node in view.nodes:
        changed = deepcopy(node)
        if is_restore:
            changed.status.is_from_backup = node.description.hostname != hostname
        if is_restore and has_expired(node, now):
            # The swarm may have run for long after its backup.
            set_grace(changed, timedelta(0))
        if node.id == node_id:
            _make_leader(changed, address)
        else:
            changed.spec.role = pb.NODE_ROLE_WORKER
            changed.ClearField("manager_status")
        if changed != node:
            draft.update(changed)
    cluster, manager_count = require_cluster(view), view.nodes.count("manager", True)
    if not is_restore and manager_count > max(cluster.former_manager_count, 1):
        with draft.edit(cluster) as reduced:
            reduced.former_manager_count = manager_count
    if is_restore:
        own_node = new_node(
            node_id,
            pb.NODE_ROLE_MANAGER,
            availability=pb.NODE_AVAILABILITY_ACTIVE,
            hostname=hostname,
            address=address,
        )
        _make_leader(own_node, address)
        _take_labels(own_node, view.nodes.find("hostname", hostname))
        draft.create(own_node)
    for claim in view.volume_claims.find("moving", True):
        # The move may have finished since. Repeating it would replace the target's newer data.
        with draft.edit(claim) as failed:
            failed.move.state, failed.move.id = pb.VOLUME_MOVE_STATE_FAILED, ""
            failed.move.error = "the swarm was recovered from a state in which the move had not finished"
    transaction = pb.Transaction(operation_id=new_id(rng), changes=draft.changes)
    transaction.time.FromDatetime(now)
    return transaction


def inherit_labels(transaction: Transaction, node: pb.Node) -> None:
    """Gives a joining node the labels that its host had in a restored backup.

    Only once, and only after a restore: labels decide where secrets go, and a node chooses its own hostname.
    The node's first session ends the offer, so a join that fails may be repeated. Until then, the entry of
    the unfinished join keeps other nodes of that name from getting the labels.
    """
    hostname = node.description.hostname
    stored = transaction.view.nodes.find("hostname", hostname) if hostname else []
    namesakes = [old for old in stored if transaction.get(pb.Node, old.id) is not None]
    if not any(is_unfinished_join(old) and not old.status.is_from_backup for old in namesakes):
        _take_labels(node, [old for old in namesakes if old.status.is_from_backup])


def _take_labels(node: pb.Node, former_nodes: Sequence[pb.Node]) -> None:
    """Copies the labels of the newest of the `former_nodes` nodes to `node`."""
    if former_nodes:
        node.spec.labels.update(max(former_nodes, key=lambda old: old.created_at.ToNanoseconds()).spec.labels)


def _make_leader(node: pb.Node, address: str) -> None:
    """Marks the node object as a manager that is the leader, and reachable at `address`."""
    node.spec.role = pb.NODE_ROLE_MANAGER
    node.manager_status.addr = address
    node.manager_status.leader = True
    node.manager_status.reachability = pb.REACHABILITY_REACHABLE


def address_plan(options: pb.SwarmInitRequest) -> pb.Cluster:
    """A cluster object with only its address pools, subnet size and VXLAN port.

    Raises InvalidArgument, in Docker's words, for pools or a port that cannot be used.
    """
    cluster = pb.Cluster(
        subnet_size=options.subnet_size or DEFAULT_SUBNET_SIZE,
        data_path_port=options.data_path_port or VXLAN_PORT,
    )
    size = cluster.subnet_size
    if size > SUBNET_SIZE_MAX:
        raise InvalidArgument(f"subnet size is out of range: {size}")
    pools: list[ipaddress.IPv4Network] = []
    for text in options.default_addr_pool or [DEFAULT_ADDRESS_POOL]:
        try:
            pool = ipaddress.IPv4Network(text, strict=False)
        except ValueError:
            raise InvalidArgument(f"invalid base pool {text}: invalid CIDR address: {text}") from None
        if size < pool.prefixlen:
            raise InvalidArgument(f'invalid CIDR: "{text}". Subnet size is too small for pool: {size}')
        if pool.is_loopback or pool.is_multicast or pool.is_unspecified or not pool.prefixlen:
            raise InvalidArgument(
                f"invalid base pool {text}: networks cannot use these addresses; "
                "choose a private range, such as 10.20.0.0/16"
            )
        for other in pools:
            if pool.overlaps(other):
                raise InvalidArgument(
                    f"base pool {text} overlaps with {other}: give pools that share no address"
                )
        pools.append(pool)
    cluster.default_addr_pool.extend(str(pool) for pool in pools)
    if cluster.data_path_port not in DATA_PATH_PORTS:
        raise InvalidArgument(
            f"Datapath port number is not in valid range ({DATA_PATH_PORTS[0]}-{DATA_PATH_PORTS[-1]}) : "
            f"{cluster.data_path_port}"
        )
    if cluster.data_path_port == ENCRYPTED_DATA_PATH_PORT:
        # Every node drops what comes there unencrypted.
        raise InvalidArgument(
            f"Datapath port {ENCRYPTED_DATA_PATH_PORT} is that of encrypted networks: use another one"
        )
    return cluster


def initial_spec(
    options: pb.SwarmInitRequest, checks: AdmissionChecks, *, cert_expiry_min: timedelta = CERT_EXPIRY_MIN
) -> pb.ClusterSpec:
    """The cluster's spec: Docker's defaults, but a heartbeat of 1 s. Raises InvalidArgument."""
    spec = pb.ClusterSpec(
        name=CLUSTER_NAME, publish_ipv6=True, overlay_filter=True, is_overlay_filter_set=True
    )
    has_limit = options.HasField("task_history_limit")
    spec.orchestration.task_history_retention_limit = (
        options.task_history_limit if has_limit else TASK_HISTORY_LIMIT
    )
    spec.dispatcher.heartbeat_period_ns = options.dispatcher_heartbeat_ns or HEARTBEAT_NS
    spec.encryption_config.auto_lock_managers = options.auto_lock
    spec.ca_config.node_cert_expiry_ns = (
        options.cert_expiry_ns or NODE_LIFETIME // timedelta(microseconds=1) * 1000
    )
    spec.raft.snapshot_interval = options.snapshot_interval or SNAPSHOT_INTERVAL
    spec.raft.keep_old_snapshots = options.max_snapshots
    if options.acme.ByteSize():
        spec.acme.CopyFrom(options.acme)
    settings = RaftSettings()
    spec.raft.heartbeat_tick = 1
    spec.raft.election_tick = options.election_tick or ELECTION_TICKS
    spec.raft.log_entries_for_slow_followers = settings.slow_follower_entries
    validate_cluster_spec(spec, checks, cert_expiry_min=cert_expiry_min)
    validate_cluster_changes(spec, pb.ClusterSpec())
    return spec


def new_node(
    node_id: str,
    role: pb.NodeRole.ValueType,
    *,
    availability: pb.NodeAvailability.ValueType,
    hostname: str,
    address: str,
) -> pb.Node:
    """Builds the object of a node that has a certificate but has not connected yet."""
    node = pb.Node(id=node_id, certified_role=role)
    node.spec.role = role
    node.spec.availability = availability
    node.description.hostname = hostname
    node.status.state = pb.NODE_STATE_UNKNOWN
    node.status.addr = host_of(address)
    return node
