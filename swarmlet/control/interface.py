"""Every operation on the cluster: each rpc of service Control, once, with its properties.

The daemon itself calls it as others do over the network, protobuf in and out:

    answer = await control.create_service(pb.CreateServiceRequest(spec=spec))
    async with aclosing(control.watch(pb.WatchRequest())) as responses: ...

A new operation needs its rpc, a line here, and the method of `Control` that carries it out. Forwarding,
permissions and the audit log follow from the line.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, Protocol, overload

from swarmlet.api import pb

SELF: Final = "self"
"""Names the manager that receives the request from the user, also if the leader carries it out."""


@dataclass(frozen=True)
class CallOptions:
    """What callers may set for every call."""

    may_be_stale: bool = False
    """Whether a read may return this manager's own state at once, however old it is."""
    timeout_seconds: float = float("inf")
    """How long the caller waits; Control's own limits also apply."""
    author: pb.Author | None = None
    """Whom changes are recorded for; the daemon itself if absent. Never what a client claims to be."""


class Handling(Enum):
    """How a manager serves a user's request; `ForwardingControl` has one method per kind."""

    READ = auto()
    """From this manager's state, once it is as new as the call; at once if the caller's options allow it."""
    FOLLOW = auto()
    """Like READ, with further responses as the state changes."""
    WRITE = auto()
    """By the leader, repeated with the same operation id until the outcome is known or time is up."""
    COLLECT = auto()
    """By the leader, which asks the nodes; repeated only if there was no response yet."""
    DUPLEX = auto()
    """By one leader, without repetition; the caller sends more requests meanwhile."""


class Repeatable(Protocol):
    """A request that may be repeated: the same operation id is never carried out twice."""

    operation_id: str


class Committed(Protocol):
    index: int
    """The raft index of the change: a manager that has applied it shows the change."""


class Operation[Q, A]:
    """One rpc. On a ControlInterface it is a method that takes Q and returns A, an awaitable or a stream."""

    name: str
    """The method's name: create_service for the rpc CreateService."""
    rpc: str

    def __init__(
        self,
        handling: Handling,
        request: type[Any],
        response: type[Any],
        *,
        collected: str = "",
        is_change: bool = False,
    ) -> None:
        self.handling = handling
        self.request = request
        self.response = response
        self.is_stream = handling not in (Handling.READ, Handling.WRITE)
        """Whether there are any number of responses."""
        self.collected = collected
        self.is_change = is_change or handling in (Handling.WRITE, Handling.DUPLEX)
        """Whether it is recorded in the audit log, and denied to viewers."""

    def __set_name__(self, owner: type[ControlInterface], name: str) -> None:
        self.name = name
        self.rpc = name.title().replace("_", "")

    @overload
    def __get__(self, control: None, owner: type[ControlInterface]) -> Operation[Q, A]: ...
    @overload
    def __get__(self, control: ControlInterface, owner: type[ControlInterface]) -> Callable[[Q], A]: ...
    def __get__(
        self, control: ControlInterface | None, owner: type[ControlInterface]
    ) -> Operation[Q, A] | Callable[[Q], A]:
        return self if control is None else control._handler(self)

    def of(self, control: ControlInterface) -> Callable[[Q], A]:
        """Returns this operation's method of `control`."""
        method: Callable[[Q], A] = getattr(control, self.name)
        return method


type Unary[Q, R] = Operation[Q, Coroutine[Any, Any, R]]
"""An operation with one response, R."""
type Stream[Q, R] = Operation[Q, AsyncGenerator[R]]
"""An operation with any number of responses."""


def _read[Q, R](request: type[Q], response: type[R]) -> Unary[Q, R]:
    """Defines an operation that reads this manager's state."""
    return Operation(Handling.READ, request, response)


def _write[C: Repeatable, D: Committed](request: type[C], response: type[D]) -> Unary[C, D]:
    """Defines an operation that the leader commits."""
    return Operation(Handling.WRITE, request, response)


def _follow[Q, R](request: type[Q], response: type[R]) -> Stream[Q, R]:
    """Defines an operation that streams changes of this manager's state."""
    return Operation(Handling.FOLLOW, request, response)


def _collect[Q, R](request: type[Q], response: type[R], what: str) -> Stream[Q, R]:
    """Defines an operation that collects data from nodes. `what` names it in the error for a lost leader."""
    return Operation(Handling.COLLECT, request, response, collected=what)


def _command[Q, R](request: type[Q], response: type[R], what: str) -> Stream[Q, R]:
    """Defines an audited, streaming operation in which nodes change something or export data.

    `what` names the responses in the error for a lost leader.
    """
    return Operation(Handling.COLLECT, request, response, collected=what, is_change=True)


def _duplex[Q, R](request: type[Q], response: type[R]) -> Stream[AsyncIterator[Q], R]:
    """Defines an operation that streams both requests and responses."""
    return Operation(Handling.DUPLEX, request, response)


class ControlInterface:
    """The operations of the control API. Every method raises a SwarmletError with a text for the user.

    All users of a daemon's local socket may call them there; of the nodes, only managers may call those
    of another manager. Calls wait for a leader for up to `forwarding.DEADLINE_SECONDS`. A daemon that is
    not a manager refuses them with a text from `not_manager`.
    """

    get_cluster = _read(pb.GetClusterRequest, pb.GetClusterResponse)
    update_cluster = _write(pb.UpdateClusterRequest, pb.UpdateClusterResponse)
    get_unlock_key = _read(pb.GetUnlockKeyRequest, pb.GetUnlockKeyResponse)

    list_nodes = _read(pb.ListNodesRequest, pb.ListNodesResponse)
    get_node = _read(pb.GetNodeRequest, pb.GetNodeResponse)
    update_node = _write(pb.UpdateNodeRequest, pb.UpdateNodeResponse)
    remove_node = _write(pb.RemoveNodeRequest, pb.RemoveNodeResponse)

    list_services = _read(pb.ListServicesRequest, pb.ListServicesResponse)
    get_service = _read(pb.GetServiceRequest, pb.GetServiceResponse)
    create_service = _write(pb.CreateServiceRequest, pb.CreateServiceResponse)
    update_service = _write(pb.UpdateServiceRequest, pb.UpdateServiceResponse)
    check_services = _write(pb.CheckServicesRequest, pb.CheckServicesResponse)
    remove_service = _write(pb.RemoveServiceRequest, pb.RemoveServiceResponse)
    preview_services = _read(pb.PreviewServicesRequest, pb.PreviewServicesResponse)
    preview_losses = _read(pb.PreviewLossesRequest, pb.PreviewLossesResponse)
    resolve_images = _read(pb.ResolveImagesRequest, pb.ResolveImagesResponse)
    list_revisions = _read(pb.ListRevisionsRequest, pb.ListRevisionsResponse)

    create_webhook = _write(pb.CreateWebhookRequest, pb.CreateWebhookResponse)
    list_webhooks = _read(pb.ListWebhooksRequest, pb.ListWebhooksResponse)
    remove_webhook = _write(pb.RemoveWebhookRequest, pb.RemoveWebhookResponse)
    call_webhook = _write(pb.CallWebhookRequest, pb.CallWebhookResponse)

    list_tasks = _read(pb.ListTasksRequest, pb.ListTasksResponse)
    get_task = _read(pb.GetTaskRequest, pb.GetTaskResponse)

    list_configs = _read(pb.ListConfigsRequest, pb.ListConfigsResponse)
    get_config = _read(pb.GetConfigRequest, pb.GetConfigResponse)
    create_config = _write(pb.CreateConfigRequest, pb.CreateConfigResponse)
    update_config = _write(pb.UpdateConfigRequest, pb.UpdateConfigResponse)
    remove_config = _write(pb.RemoveConfigRequest, pb.RemoveConfigResponse)

    list_secrets = _read(pb.ListSecretsRequest, pb.ListSecretsResponse)
    get_secret = _read(pb.GetSecretRequest, pb.GetSecretResponse)
    create_secret = _write(pb.CreateSecretRequest, pb.CreateSecretResponse)
    update_secret = _write(pb.UpdateSecretRequest, pb.UpdateSecretResponse)
    remove_secret = _write(pb.RemoveSecretRequest, pb.RemoveSecretResponse)

    list_certificates = _read(pb.ListCertificatesRequest, pb.ListCertificatesResponse)
    add_certificate = _write(pb.AddCertificateRequest, pb.AddCertificateResponse)
    renew_certificate = _write(pb.RenewRouteCertificateRequest, pb.RenewRouteCertificateResponse)
    remove_certificate = _write(pb.RemoveCertificateRequest, pb.RemoveCertificateResponse)

    list_networks = _read(pb.ListNetworksRequest, pb.ListNetworksResponse)
    get_network = _read(pb.GetNetworkRequest, pb.GetNetworkResponse)
    create_network = _write(pb.CreateNetworkRequest, pb.CreateNetworkResponse)
    remove_network = _write(pb.RemoveNetworkRequest, pb.RemoveNetworkResponse)
    reserve_names = _write(pb.ReserveNamesRequest, pb.ReserveNamesResponse)
    diagnose_networks = _collect(
        pb.DiagnoseNetworksRequest, pb.DiagnoseNetworksResponse, what="nodes' reports"
    )

    list_routes = _read(pb.ListRoutesRequest, pb.ListRoutesResponse)

    list_images = _read(pb.ListImagesRequest, pb.ListImagesResponse)
    push_image = _duplex(pb.PushImageRequest, pb.PushImageResponse)

    list_volumes = _read(pb.ListVolumesRequest, pb.ListVolumesResponse)
    claim_volume = _write(pb.ClaimVolumeRequest, pb.ClaimVolumeResponse)
    release_volume = _write(pb.ReleaseVolumeRequest, pb.ReleaseVolumeResponse)
    export_volume = _command(pb.ExportVolumeRequest, pb.VolumeAnswer, what="volume's data")
    import_volume = _duplex(pb.ImportVolumeRequest, pb.VolumeAnswer)
    remove_volume = _command(pb.RemoveVolumeRequest, pb.VolumeAnswer, what="node's answer")
    check_mounts = _collect(pb.CheckMountsRequest, pb.CheckedMounts, what="nodes' answers")
    restore_volume = _command(pb.RestoreVolumeRequest, pb.RestoreVolumeResponse, what="restore's result")
    load_volume = _duplex(pb.LoadVolumeRequest, pb.RestoreVolumeResponse)
    move_volume = _command(pb.MoveVolumeRequest, pb.MoveVolumeResponse, what="nodes' answers")

    start_backup = _write(pb.StartBackupRequest, pb.StartBackupResponse)
    list_snapshots = _collect(pb.ListSnapshotsRequest, pb.ListSnapshotsResponse, what="snapshots")
    export_dump = _command(pb.ExportDumpRequest, pb.VolumeAnswer, what="dump")

    get_work = _read(pb.GetWorkRequest, pb.GetWorkResponse)
    begin_work = _write(pb.BeginWorkRequest, pb.BeginWorkResponse)
    update_work = _write(pb.UpdateWorkRequest, pb.UpdateWorkResponse)

    watch = _follow(pb.WatchRequest, pb.WatchResponse)
    events = _follow(pb.EventsRequest, pb.EventsResponse)
    service_logs = _collect(pb.ServiceLogsRequest, pb.ServiceLogsResponse, what="logs")
    service_stats = _collect(pb.ServiceStatsRequest, pb.ServiceStatsResponse, what="stats")
    usage_history = _collect(pb.UsageHistoryRequest, pb.UsageHistoryResponse, what="resource usage")
    disk_usage = _collect(pb.DiskUsageRequest, pb.NodeDiskUsage, what="nodes' disk usage")
    prune = _command(pb.PruneRequest, pb.NodePruned, what="nodes' answers")

    create_access_token = _write(pb.CreateAccessTokenRequest, pb.CreateAccessTokenResponse)
    list_access_tokens = _read(pb.ListAccessTokensRequest, pb.ListAccessTokensResponse)
    get_access_token = _read(pb.GetAccessTokenRequest, pb.GetAccessTokenResponse)
    remove_access_token = _write(pb.RemoveAccessTokenRequest, pb.RemoveAccessTokenResponse)

    exec = _duplex(pb.ExecRequest, pb.ExecOutput)
    run_task = _duplex(pb.RunTaskRequest, pb.ExecOutput)
    record_exec = _write(pb.RecordExecRequest, pb.RecordExecResponse)
    record_backup = _write(pb.RecordBackupRequest, pb.RecordBackupResponse)
    # `ForwardingControl` has a method of its own for this one.
    read_index = _read(pb.ReadIndexRequest, pb.ReadIndexResponse)
    """The raft index that a read must have seen; only the leader knows it."""

    def _handler[Q, A](self, operation: Operation[Q, A]) -> Callable[[Q], A]:
        """Returns the handler for an operation for which this class defines no method."""
        raise NotImplementedError(operation.rpc)


OPERATIONS: Final = [value for value in vars(ControlInterface).values() if isinstance(value, Operation)]
