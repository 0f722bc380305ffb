"""A daemon in memory: Control and LocalSwarm on a unix socket, with scripted watches and failures."""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, cast

import grpc
import grpc.aio
from click.testing import CliRunner, Result

from swarmlet.api import pb
from swarmlet.api.v1.control_pb2_grpc import (
    CommandsServicer,
    ControlServicer,
    LocalSwarmServicer,
    add_CommandsServicer_to_server,
    add_ControlServicer_to_server,
    add_LocalSwarmServicer_to_server,
)
from swarmlet.api.wire import MAJORITY_LOST_TRAILER
from swarmlet.cli.root import cli
from swarmlet.rules.rollouts.takeover import with_derived_rollouts
from swarmlet.transport.ttrpc.server import Server

SERVICE_ID = "svc0000000000000000000000"
NETWORK_ID = "net0000000000000000000000"
PAYLOAD_ID = "pay0000000000000000000000"
NODE_IDS = ("node1aaaaaaaaaaaaaaaaaaaa", "node2bbbbbbbbbbbbbbbbbbbb")


class FakeDaemon:
    """State that tests set up, and every request that came in."""

    def __init__(self, socket: Path) -> None:
        self.socket = socket
        self.commands: CommandsServicer | None = None
        """Runs delegated commands. None imitates a daemon without delegation."""
        self.services: dict[str, pb.Service] = {}
        self.tasks: list[pb.Task] = []
        self.nodes: list[pb.Node] = []
        self.warnings: list[str] = []
        self.networks: list[pb.Network] = []
        self.secrets: list[pb.Secret] = []
        self.configs: list[pb.Config] = []
        self.cluster = pb.Cluster(id="cluster")
        self.unlock_key = ""
        self.info = pb.SwarmInfoResponse(node_id=NODE_IDS[0])
        self.watch: list[pb.WatchResponse] = []
        self.ends_in_stream = False
        """Whether the daemon removes its socket and aborts after a stream's last response."""
        self.logs: list[pb.ServiceLogsResponse] = []
        self.stats: list[pb.ServiceStatsResponse] = []
        self.events: list[pb.EventsResponse] = []
        self.disk_usage: list[pb.NodeDiskUsage] = []
        self.pruned: list[pb.NodePruned] = []
        self.outputs: list[pb.ExecOutput] = []
        self.lost_streams = 0
        self.diagnosis: list[pb.DiagnoseNetworksResponse] = []
        self.requests: list[Any] = []
        self.metadata: list[dict[str, Any]] = []
        """The gRPC metadata of each request."""
        self.majority_is_lost = False
        """Whether failures are marked as those of a manager that cannot reach a majority."""
        self.failures: dict[str, list[tuple[grpc.StatusCode, str]]] = {}

    def asked(self, kind: type[Any]) -> list[Any]:
        """Returns the received requests of one type, in order."""
        return [request for request in self.requests if isinstance(request, kind)]

    def fail(self, method: str, *failures: tuple[grpc.StatusCode, str]) -> None:
        """Makes the next calls of `method` fail, each with the next status and message."""
        self.failures[method] = list(failures)

    def find(self, reference: str) -> pb.Service | None:
        return next((s for s in self.services.values() if reference in (s.id, s.spec.name)), None)

    def run(self, *args: str, **kwargs: Any) -> Result:
        """Runs `swarmlet` against this daemon."""
        return CliRunner().invoke(cli, ["-H", str(self.socket), *args], prog_name="swarmlet", **kwargs)


class _Servicer(ControlServicer, LocalSwarmServicer):
    def __init__(self, daemon: FakeDaemon) -> None:
        self._daemon = daemon

    async def _take(self, method: str, request: Any, context: Any) -> None:
        """Records the request, and aborts the call if a failure is scripted for `method`."""
        self._daemon.requests.append(request)
        self._daemon.metadata.append(dict(context.invocation_metadata()))
        failures = self._daemon.failures.get(method)
        if failures:
            if self._daemon.majority_is_lost:
                context.set_trailing_metadata(((MAJORITY_LOST_TRAILER, "1"),))
            await context.abort(*failures.pop(0))

    async def _service(self, reference: str, context: Any) -> pb.Service:
        found = self._daemon.find(reference)
        if found is None:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"service {reference} not found")
        assert found is not None
        return found

    async def ListConfigNetworks(self, request: Any, context: Any) -> Any:
        return pb.ListNetworksResponse()

    async def PreviewLosses(self, request: Any, context: Any) -> Any:
        return pb.PreviewLossesResponse()

    async def CreateService(self, request: Any, context: Any) -> Any:
        await self._take("CreateService", request, context)
        self._daemon.services[SERVICE_ID] = pb.Service(
            id=SERVICE_ID, spec=request.spec, version=pb.Version(index=5)
        )
        return pb.CreateServiceResponse(service_id=SERVICE_ID, index=5)

    async def GetService(self, request: Any, context: Any) -> Any:
        await self._take("GetService", request, context)
        return pb.GetServiceResponse(service=await self._service(request.reference, context))

    async def ListServices(self, request: Any, context: Any) -> Any:
        await self._take("ListServices", request, context)
        return pb.ListServicesResponse(services=self._daemon.services.values())

    async def UpdateService(self, request: Any, context: Any) -> Any:
        await self._take("UpdateService", request, context)
        service = await self._service(request.service_id, context)
        service.spec.CopyFrom(request.spec)
        service.version.index += 1
        return pb.UpdateServiceResponse(service=service)

    async def RemoveService(self, request: Any, context: Any) -> Any:
        await self._take("RemoveService", request, context)
        del self._daemon.services[request.service_id]
        return pb.RemoveServiceResponse()

    async def ListTasks(self, request: Any, context: Any) -> Any:
        await self._take("ListTasks", request, context)
        return pb.ListTasksResponse(tasks=self._daemon.tasks)

    async def GetTask(self, request: Any, context: Any) -> Any:
        await self._take("GetTask", request, context)
        for task in self._daemon.tasks:
            if task.id == request.reference:
                return pb.GetTaskResponse(task=task)
        await context.abort(grpc.StatusCode.NOT_FOUND, f"task {request.reference} not found")
        return None

    async def ListNetworks(self, request: Any, context: Any) -> Any:
        await self._take("ListNetworks", request, context)
        return pb.ListNetworksResponse(networks=self._daemon.networks)

    async def GetNetwork(self, request: Any, context: Any) -> Any:
        await self._take("GetNetwork", request, context)
        for network in self._daemon.networks:
            if request.reference in (network.id, network.spec.name):
                return pb.GetNetworkResponse(network=network)
        await context.abort(grpc.StatusCode.NOT_FOUND, f"network {request.reference} not found")
        return None

    async def DiagnoseNetworks(self, request: Any, context: Any) -> Any:
        await self._take("DiagnoseNetworks", request, context)
        for response in self._daemon.diagnosis:
            yield response

    async def CreateNetwork(self, request: Any, context: Any) -> Any:
        await self._take("CreateNetwork", request, context)
        return pb.CreateNetworkResponse(network_id=NETWORK_ID)

    async def RemoveNetwork(self, request: Any, context: Any) -> Any:
        await self._take("RemoveNetwork", request, context)
        return pb.RemoveNetworkResponse()

    async def ListSecrets(self, request: Any, context: Any) -> Any:
        await self._take("ListSecrets", request, context)
        return pb.ListSecretsResponse(secrets=self._daemon.secrets)

    async def GetSecret(self, request: Any, context: Any) -> Any:
        await self._take("GetSecret", request, context)
        return pb.GetSecretResponse(
            secret=await _named(self._daemon.secrets, request.reference, "secret", context)
        )

    async def CreateSecret(self, request: Any, context: Any) -> Any:
        await self._take("CreateSecret", request, context)
        return pb.CreateSecretResponse(secret_id=PAYLOAD_ID)

    async def UpdateSecret(self, request: Any, context: Any) -> Any:
        await self._take("UpdateSecret", request, context)
        return pb.UpdateSecretResponse(service_ids=self._daemon.services, index=9)

    async def RemoveSecret(self, request: Any, context: Any) -> Any:
        await self._take("RemoveSecret", request, context)
        return pb.RemoveSecretResponse()

    async def ListConfigs(self, request: Any, context: Any) -> Any:
        await self._take("ListConfigs", request, context)
        return pb.ListConfigsResponse(configs=self._daemon.configs)

    async def GetConfig(self, request: Any, context: Any) -> Any:
        await self._take("GetConfig", request, context)
        return pb.GetConfigResponse(
            config=await _named(self._daemon.configs, request.reference, "config", context)
        )

    async def CreateConfig(self, request: Any, context: Any) -> Any:
        await self._take("CreateConfig", request, context)
        return pb.CreateConfigResponse(config_id=PAYLOAD_ID)

    async def UpdateConfig(self, request: Any, context: Any) -> Any:
        await self._take("UpdateConfig", request, context)
        return pb.UpdateConfigResponse(service_ids=self._daemon.services, index=9)

    async def RemoveConfig(self, request: Any, context: Any) -> Any:
        await self._take("RemoveConfig", request, context)
        return pb.RemoveConfigResponse()

    async def ListNodes(self, request: Any, context: Any) -> Any:
        await self._take("ListNodes", request, context)
        return pb.ListNodesResponse(nodes=self._daemon.nodes)

    async def GetNode(self, request: Any, context: Any) -> Any:
        await self._take("GetNode", request, context)
        desired = NODE_IDS[0] if request.reference == "self" else request.reference
        for node in self._daemon.nodes:
            if desired in (node.id, node.description.hostname):
                return pb.GetNodeResponse(node=node)
        await context.abort(grpc.StatusCode.NOT_FOUND, f"node {desired} not found")
        return None

    async def UpdateNode(self, request: Any, context: Any) -> Any:
        await self._take("UpdateNode", request, context)
        node = next(n for n in self._daemon.nodes if n.id == request.node_id)
        node.spec.CopyFrom(request.spec)
        is_able = node.status.state == pb.NODE_STATE_READY and not node.description.promotion_error
        if node.spec.role == pb.NODE_ROLE_MANAGER and is_able:
            node.manager_status.SetInParent()
        return pb.UpdateNodeResponse(node=node, warnings=self._daemon.warnings)

    async def RemoveNode(self, request: Any, context: Any) -> Any:
        await self._take("RemoveNode", request, context)
        return pb.RemoveNodeResponse()

    async def GetCluster(self, request: Any, context: Any) -> Any:
        await self._take("GetCluster", request, context)
        return pb.GetClusterResponse(cluster=self._daemon.cluster)

    async def UpdateCluster(self, request: Any, context: Any) -> Any:
        await self._take("UpdateCluster", request, context)
        if request.HasField("spec"):
            self._daemon.cluster.spec.CopyFrom(request.spec)
        if request.rotate_worker_token:
            self._daemon.cluster.join_tokens.worker = "SWMTKN-1-new"
        if request.rotate_unlock_key:
            self._daemon.unlock_key = "SWMKEY-1-new"
        return pb.UpdateClusterResponse(cluster=self._daemon.cluster)

    async def GetUnlockKey(self, request: Any, context: Any) -> Any:
        await self._take("GetUnlockKey", request, context)
        return pb.GetUnlockKeyResponse(unlock_key=self._daemon.unlock_key)

    async def Unlock(self, request: Any, context: Any) -> Any:
        await self._take("Unlock", request, context)
        return pb.SwarmUnlockResponse()

    async def ReadIndex(self, request: Any, context: Any) -> Any:
        await self._take("ReadIndex", request, context)
        return pb.ReadIndexResponse()

    async def Watch(self, request: Any, context: Any) -> AsyncIterator[pb.WatchResponse]:
        await self._take("Watch", request, context)
        for response in self._daemon.watch:
            yield response
        await self._end_with_the_stream(context)
        await asyncio.Event().wait()

    async def _end_with_the_stream(self, context: Any) -> None:
        if self._daemon.ends_in_stream:
            self._daemon.socket.unlink()
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the daemon ends")

    async def ServiceLogs(self, request: Any, context: Any) -> AsyncIterator[pb.ServiceLogsResponse]:
        async for response in self._stream("ServiceLogs", request, context, self._daemon.logs):
            yield response

    async def ServiceStats(self, request: Any, context: Any) -> AsyncIterator[pb.ServiceStatsResponse]:
        async for response in self._stream("ServiceStats", request, context, self._daemon.stats):
            yield response

    async def Events(self, request: Any, context: Any) -> AsyncIterator[pb.EventsResponse]:
        async for response in self._stream("Events", request, context, self._daemon.events):
            yield response

    async def DiskUsage(self, request: Any, context: Any) -> AsyncIterator[pb.NodeDiskUsage]:
        async for response in self._stream("DiskUsage", request, context, self._daemon.disk_usage):
            yield response

    async def Prune(self, request: Any, context: Any) -> AsyncIterator[pb.NodePruned]:
        async for response in self._stream("Prune", request, context, self._daemon.pruned):
            yield response

    async def Exec(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[pb.ExecOutput]:
        first = await anext(requests)
        async for response in self._stream("Exec", first, context, self._daemon.outputs):
            yield response
        if first.spec.stdin:
            # The command is `cat`.
            async for request in requests:
                yield pb.ExecOutput(stdout=request.input.stdin)

    async def _stream(
        self, method: str, request: Any, context: Any, responses: Sequence[Any]
    ) -> AsyncIterator[Any]:
        """Yields the responses, then aborts with UNAVAILABLE while `lost_streams` is above zero."""
        await self._take(method, request, context)
        for response in responses:
            yield response
        await self._end_with_the_stream(context)
        if self._daemon.lost_streams:
            self._daemon.lost_streams -= 1
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the manager was lost")

    async def Info(self, request: Any, context: Any) -> Any:
        await self._take("Info", request, context)
        return self._daemon.info

    async def Init(self, request: Any, context: Any) -> Any:
        await self._take("Init", request, context)
        return pb.SwarmInitResponse(
            node_id=NODE_IDS[0],
            worker_join_token="SWMTKN-1-w",
            manager_join_token="SWMTKN-1-m",
            join_address="10.0.0.1:2377",
        )

    async def Join(self, request: Any, context: Any) -> Any:
        await self._take("Join", request, context)
        return pb.SwarmJoinResponse(node_id=NODE_IDS[1], role=pb.NODE_ROLE_WORKER)

    async def Backup(self, request: Any, context: Any) -> AsyncIterator[pb.BackupResponse]:
        await self._take("Backup", request, context)
        yield pb.BackupResponse()

    async def Restore(self, request_iterator: Any, context: Any) -> Any:
        await self._take("Restore", [request async for request in request_iterator], context)
        return pb.RestoreResponse()

    async def Leave(self, request: Any, context: Any) -> Any:
        await self._take("Leave", request, context)
        return pb.SwarmLeaveResponse(warnings=self._daemon.warnings)


async def _named(objects: Sequence[Any], reference: str, word: str, context: Any) -> Any:
    for found in objects:
        if reference in (found.id, found.spec.name):
            return found
    await context.abort(grpc.StatusCode.NOT_FOUND, f"{word} {reference} not found")
    return None


@contextmanager
def serving(daemon: FakeDaemon) -> Iterator[None]:
    """Serves the daemon on its socket from another thread, because commands block."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    server = Server()
    servicer = _Servicer(daemon)
    add_ControlServicer_to_server(servicer, cast(grpc.aio.Server, server))
    add_LocalSwarmServicer_to_server(servicer, cast(grpc.aio.Server, server))
    if daemon.commands is not None:
        add_CommandsServicer_to_server(daemon.commands, cast(grpc.aio.Server, server))
    try:
        asyncio.run_coroutine_threadsafe(server.listen(daemon.socket), loop).result()
        yield
    finally:
        asyncio.run_coroutine_threadsafe(server.stop(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


# ---- builders


def service(name: str = "web", *, replicas: int = 3, version: int = 5, image: str = "nginx:1") -> pb.Service:
    built = pb.Service(id=SERVICE_ID, version=pb.Version(index=version), spec_version=pb.Version(index=1))
    built.spec.name = name
    built.spec.mode.replicated.replicas = replicas
    built.spec.task_template.container_spec.image = image
    return built


def in_rollout(
    built: pb.Service, state: pb.RolloutState.ValueType = pb.ROLLOUT_STATE_SUCCEEDED
) -> pb.Service:
    """Returns a copy of the service with one rollout, to which the leader has given this state."""
    recorded = with_derived_rollouts(built, 1, 0, datetime.now(UTC))
    recorded.rollouts[-1].state = state
    return recorded


def task(
    slot: int,
    state: pb.TaskState.ValueType = pb.TASK_STATE_RUNNING,
    *,
    identifier: str = "",
    desired: pb.TaskState.ValueType = pb.TASK_STATE_RUNNING,
    node: str = NODE_IDS[0],
    err: str = "",
    revision: int = 1,
    image: str = "nginx:1",
    age_seconds: float = 5,
) -> pb.Task:
    built = pb.Task(
        id=(identifier or f"task{slot}x").ljust(25, "0"),
        service_id=SERVICE_ID,
        service_name="web",
        slot=slot,
        node_id=node,
        desired_state=desired,
        spec_version=pb.Version(index=revision),
    )
    built.status.state = state
    built.status.err = err
    built.spec.container_spec.image = image
    at = datetime.now(UTC) - timedelta(seconds=age_seconds)
    built.status.timestamp.FromDatetime(at)
    built.created_at.FromDatetime(at)
    return built


def node(number: int, hostname: str, *, manager: bool = True, leader: bool = False) -> pb.Node:
    built = pb.Node(id=NODE_IDS[number - 1])
    built.description.hostname = hostname
    built.description.engine.engine_version = "0.1.0"
    built.status.state = pb.NODE_STATE_READY
    if manager:
        built.spec.role = pb.NODE_ROLE_MANAGER
        built.manager_status.reachability = pb.REACHABILITY_REACHABLE
        built.manager_status.leader = leader
        built.manager_status.addr = f"10.0.0.{number}:2377"
    return built


def network(
    name: str, *, identifier: str = NETWORK_ID, driver: str = "overlay", scope: str = "swarm"
) -> pb.Network:
    built = pb.Network(id=identifier)
    built.spec.name = name
    built.spec.scope = scope
    built.spec.driver_configuration.name = driver
    return built


def seen(*objects: pb.Service | pb.Task, snapshot: bool = False) -> pb.WatchResponse:
    """Builds a watch response with an update event for each object."""
    response = pb.WatchResponse(snapshot=snapshot)
    for item in objects:
        event = response.events.add(kind=pb.CHANGE_KIND_UPDATE)
        if isinstance(item, pb.Service):
            event.object.service.CopyFrom(item)
        else:
            event.object.task.CopyFrom(item)
    return response


def lines(*texts: str) -> str:
    return "".join(f"{text}\n" for text in texts)


def tasks_in(state: pb.TaskState.ValueType, slots: Sequence[int]) -> list[pb.Task]:
    return [task(slot, state) for slot in slots]
