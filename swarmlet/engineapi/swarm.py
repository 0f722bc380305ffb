"""`/swarm`: the cluster's settings, join tokens and unlock key, and this node's own membership."""

from typing import Any

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.defaults import CLUSTER_NAME
from swarmlet.api.docker_json import from_docker, to_docker
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmlet.engineapi.clients import client
from swarmlet.engineapi.daemon_interface import control_of, node_of
from swarmlet.engineapi.params import flag, json_of, object_version, strict_flag
from swarmlet.engineapi.preserve_fields import keep_unknown
from swarmlet.engineapi.responses import done, json_response
from swarmlet.engineapi.versions import version_of
from swarmlet.transport.addresses import DEFAULT_PORT, host_of


async def inspect_swarm(request: web.Request) -> web.Response:
    return json_response(to_docker((await control_of(request).get_cluster(pb.GetClusterRequest())).cluster))


async def update(request: web.Request) -> web.Response:
    """Updates the cluster's spec, and rotates the join tokens or the unlock key if requested."""
    control = control_of(request)
    requested = pb.UpdateClusterRequest(
        version=object_version(request, "swarm"),
        rotate_worker_token=strict_flag(request, "rotateWorkerToken"),
        rotate_manager_token=strict_flag(request, "rotateManagerToken"),
        rotate_unlock_key=strict_flag(request, "rotateManagerUnlockKey"),
        spec=_cluster_spec(await json_of(request)),
    )
    current = (await control.get_cluster(pb.GetClusterRequest())).cluster.spec
    _check_own_settings(requested.spec, current)
    keep_unknown(requested.spec, current, version_of(request))
    await control.update_cluster(requested)
    return done()


def _check_own_settings(spec: pb.ClusterSpec, current: pb.ClusterSpec) -> None:
    """Raises InvalidArgument if the spec sets or enables an option that only Swarmlet's CLI may change."""
    desired, present = spec.orchestration, current.orchestration
    for name, flag_name, is_changed in (
        ("AllowedPrivileges", "--allow", spec.allowed_privileges not in ([], current.allowed_privileges)),
        ("PublishIPv6", "--publish-ipv6", spec.publish_ipv6 and not current.publish_ipv6),
        ("OverlayFilter", "--overlay-filter", spec.overlay_filter and not current.overlay_filter),
        ("Rebalance", "--rebalance", desired.rebalance and not present.rebalance),
        ("PinVolumes", "--pin-volumes", desired.pin_volumes and not present.pin_volumes),
    ):
        if is_changed:
            raise InvalidArgument(f'{name} can only be changed with "swarmlet swarm update {flag_name}"')


async def unlock_key(request: web.Request) -> web.Response:
    """Returns the swarm's unlock key."""
    response = await control_of(request).get_unlock_key(pb.GetUnlockKeyRequest())
    return json_response({"UnlockKey": response.unlock_key})


async def init(request: web.Request) -> web.Response:
    """Creates a swarm on this node, or forces a new cluster, and returns the node's id."""
    request_body = await json_of(request)
    spec = _cluster_spec(request_body.get("Spec") or {})
    plan = from_docker(
        pb.Cluster, {key: request_body.get(key) for key in ("DefaultAddrPool", "SubnetSize", "DataPathPort")}
    )
    node = node_of(request)
    # As in Docker, there is nothing to force on a node that is in no swarm.
    is_in_swarm = node.info().local_node_state != pb.LOCAL_NODE_STATE_INACTIVE
    requested = pb.SwarmInitRequest(
        advertise_addr=_string_field(request_body, "AdvertiseAddr"),
        data_path_addr=_data_path_address(request_body),
        listen_addr=_listen_address(request_body),
        availability=_parse_availability(request_body) if request_body.get("Availability") else None,
        force_new_cluster=is_in_swarm and request_body.get("ForceNewCluster") is True,
        # Clients send false also if their user has said nothing, which must not unlock a swarm.
        auto_lock=spec.encryption_config.auto_lock_managers
        or request_body.get("AutoLockManagers") is True
        or None,
        cert_expiry_ns=spec.ca_config.node_cert_expiry_ns,
        dispatcher_heartbeat_ns=spec.dispatcher.heartbeat_period_ns,
        snapshot_interval=spec.raft.snapshot_interval,
        max_snapshots=spec.raft.keep_old_snapshots,
        default_addr_pool=plan.default_addr_pool,
        subnet_size=plan.subnet_size,
        data_path_port=plan.data_path_port,
    )
    if spec.orchestration.HasField("task_history_retention_limit"):
        requested.task_history_limit = spec.orchestration.task_history_retention_limit
    if requested.force_new_cluster:
        # Only managers load these.
        from swarmlet.admission import CHECKS
        from swarmlet.control.resources.clusters import validate_cluster_changes, validate_cluster_spec

        # Before the other managers lose their votes.
        validate_cluster_spec(spec, CHECKS)
        validate_cluster_changes(spec, pb.ClusterSpec())
    created = await node.init(requested, client.get())
    try:
        await _apply_remaining_spec(request, spec)
    except BaseException:
        if not requested.force_new_cluster:
            await node.leave(pb.SwarmLeaveRequest(force=True))
        raise
    return json_response(created.node_id)


async def _apply_remaining_spec(request: web.Request, spec: pb.ClusterSpec) -> None:
    """Applies what the spec has beyond the options that a swarm is created with, such as labels."""
    control = control_of(request)
    cluster = (await control.get_cluster(pb.GetClusterRequest())).cluster
    desired = pb.ClusterSpec()
    desired.CopyFrom(cluster.spec)
    desired.MergeFrom(spec)
    if desired != cluster.spec:
        await control.update_cluster(pb.UpdateClusterRequest(version=cluster.version.index, spec=desired))


def _cluster_spec(spec_json: object) -> pb.ClusterSpec:
    """Parses the cluster's spec. Clients may omit the name, which is the same for all of Docker's swarms."""
    spec = from_docker(pb.ClusterSpec, spec_json)
    spec.name = spec.name or CLUSTER_NAME
    return spec


async def join(request: web.Request) -> web.Response:
    """Joins through the first manager that answers."""
    request_body = await json_of(request)
    managers = request_body.get("RemoteAddrs")
    if (
        not isinstance(managers, list)
        or not managers
        or not all(isinstance(manager, str) for manager in managers)
    ):
        raise InvalidArgument("at least 1 RemoteAddr is required to join")
    requested = pb.SwarmJoinRequest(
        token=_string_field(request_body, "JoinToken"),
        listen_addr=_listen_address(request_body),
        advertise_addr=_string_field(request_body, "AdvertiseAddr"),
        data_path_addr=_data_path_address(request_body),
        availability=_parse_availability(request_body),
    )
    node = node_of(request)
    for number, manager in enumerate(managers, start=1):
        requested.remote_address = manager
        try:
            await node.join(requested)
            break
        except Unavailable:
            is_in_swarm = node.info().local_node_state != pb.LOCAL_NODE_STATE_INACTIVE
            if is_in_swarm or number == len(managers):
                raise
    return done()


async def leave(request: web.Request) -> web.Response:
    """Makes this node leave its swarm."""
    try:
        await node_of(request).leave(pb.SwarmLeaveRequest(force=flag(request, "force")))
    except FailedPrecondition as error:
        # The status by which clients know that force would do it.
        raise Unavailable(error.message) from None
    return done()


async def unlock(request: web.Request) -> web.Response:
    """Unlocks this manager with the key in the request."""
    await node_of(request).unlock(
        pb.SwarmUnlockRequest(unlock_key=_string_field(await json_of(request), "UnlockKey"))
    )
    return done()


def _listen_address(request_body: dict[str, Any]) -> str:
    """Returns the request's ListenAddr.

    Empty for what clients send if their user has said nothing: the daemon's own address applies then.
    """
    address = _string_field(request_body, "ListenAddr")
    return "" if address in ("0.0.0.0", f"0.0.0.0:{DEFAULT_PORT}") else address


def _data_path_address(request_body: dict[str, Any]) -> str:
    """Returns DataPathAddr; empty for the advertised address, which some clients repeat here."""
    address, advertised = (
        _string_field(request_body, "DataPathAddr"),
        _string_field(request_body, "AdvertiseAddr"),
    )
    return "" if address and address == host_of(advertised) else address


def _parse_availability(request_body: dict[str, Any]) -> pb.NodeAvailability.ValueType:
    return from_docker(
        pb.NodeSpec, {"Availability": request_body.get("Availability") or "active"}
    ).availability


def _string_field(request_body: dict[str, Any], key: str) -> str:
    text = request_body.get(key) or ""
    if not isinstance(text, str):
        raise InvalidArgument(f"{key}: expected a string")
    return text


ROUTES = (
    ("GET", "/swarm", inspect_swarm),
    ("POST", "/swarm/update", update),
    ("GET", "/swarm/unlockkey", unlock_key),
    ("POST", "/swarm/init", init),
    ("POST", "/swarm/join", join),
    ("POST", "/swarm/leave", leave),
    ("POST", "/swarm/unlock", unlock),
)
