"""Control: the core's operations, on the manager that carries them out. Features add theirs in subclasses.

Created once per manager; served to other managers directly, and to users through
`forwarding.ForwardingControl`. Reads answer from this manager's state; writes raise NotLeader if it does not
lead. No gRPC here, so that simulations call the same code.
"""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, NotLeader, UnknownOutcome
from swarmlet.control.agents import AgentCaller, request_each
from swarmlet.control.audit import AuditedAgents, AuthoredControl, annotate
from swarmlet.control.diagnostics.diagnosis import ReportSource, diagnose
from swarmlet.control.interface import ControlInterface
from swarmlet.control.leader_only import not_leader, while_leading
from swarmlet.control.operations import volume_calls, volume_moves
from swarmlet.control.operations.pushed_images import ImageTransfers, list_images
from swarmlet.control.operations.runs import Runs
from swarmlet.control.resources.access import AccessTokens
from swarmlet.control.resources.clusters import Clusters
from swarmlet.control.resources.images import Images
from swarmlet.control.resources.networks import Networks
from swarmlet.control.resources.nodes import Nodes
from swarmlet.control.resources.previews import Previews
from swarmlet.control.resources.revision_list import Revisions
from swarmlet.control.resources.secrets_configs import Payloads
from swarmlet.control.resources.tasks import Tasks
from swarmlet.control.resources.volumes import Volumes
from swarmlet.control.resources.webhooks import Webhooks
from swarmlet.control.resources.work import CommandRecords
from swarmlet.control.streams.events import EventLog
from swarmlet.control.streams.executions import execute, service_stats
from swarmlet.control.streams.logs import LogSource, read_logs
from swarmlet.control.streams.usage_history import usage_history
from swarmlet.control.streams.watch import Watches
from swarmlet.store.in_use import local_images


@dataclass(eq=False, repr=False, kw_only=True)
class Control(
    Clusters,
    AccessTokens,
    Nodes,
    Previews,
    Revisions,
    Images,
    Webhooks,
    Tasks,
    Payloads,
    Networks,
    Volumes,
    CommandRecords,
    Watches,
):
    """Implements the gRPC service Control on one manager, with one method for each rpc."""

    log_source: LogSource
    report_source: ReportSource
    agents: AgentCaller

    def __post_init__(self) -> None:
        self.event_log = EventLog(self.store, now=self.now)
        self.store.annotate = partial(annotate, self.store)
        self.agents = AuditedAgents(self.agents, self.store)
        self.runs = Runs(self.store, self.agents, self.checks, now=self.now, rng=self.rng)
        self.image_transfers = ImageTransfers(self.store, self.agents, self.now)

    def by(self, author: pb.Author) -> ControlInterface:
        """Returns a wrapper of this control that records its changes and commands for `author`."""
        return AuthoredControl(self, author)

    async def read_index(self, request: pb.ReadIndexRequest) -> pb.ReadIndexResponse:
        """Returns the leader's applied index.

        Raises NotLeader or Unavailable if this manager cannot be sure that it leads.
        """
        await self.consensus.barrier()
        return pb.ReadIndexResponse(index=self.store.applied_index)

    def events(self, request: pb.EventsRequest) -> AsyncGenerator[pb.EventsResponse]:
        return self.event_log.read(request)

    def service_logs(self, request: pb.ServiceLogsRequest) -> AsyncGenerator[pb.ServiceLogsResponse]:
        return self._collected(read_logs(self.store.view, self.log_source, request))

    def diagnose_networks(
        self, request: pb.DiagnoseNetworksRequest
    ) -> AsyncGenerator[pb.DiagnoseNetworksResponse]:
        return self._collected(diagnose(self.store, self.report_source, request))

    def exec(self, requests: AsyncIterator[pb.ExecRequest]) -> AsyncGenerator[pb.ExecOutput]:
        return self._once(execute(self.store.view, self.agents, requests))

    async def record_exec(self, request: pb.RecordExecRequest) -> pb.RecordExecResponse:
        """Records a command in a task in the audit log. Raises NotFound for an unknown task."""
        if not self.consensus.is_leader:
            raise not_leader(self.consensus)
        if self.store.view.tasks.get(request.task_id) is None:
            raise NotFound(f"task {request.task_id} not found")
        await self.store.record(operation_id=request.operation_id)
        return pb.RecordExecResponse(index=self.store.applied_index)

    async def record_backup(self, request: pb.RecordBackupRequest) -> pb.RecordBackupResponse:
        """Records a backup of the cluster in the audit log."""
        if not self.consensus.is_leader:
            raise not_leader(self.consensus)
        await self.store.record(operation_id=request.operation_id)
        return pb.RecordBackupResponse(index=self.store.applied_index)

    def run_task(self, requests: AsyncIterator[pb.RunTaskRequest]) -> AsyncGenerator[pb.ExecOutput]:
        return self._once(self.runs.run(requests, own_id=self.consensus.node_id))

    async def list_images(self, request: pb.ListImagesRequest) -> pb.ListImagesResponse:
        return await list_images(self.store.view)

    def push_image(
        self, requests: AsyncIterator[pb.PushImageRequest]
    ) -> AsyncGenerator[pb.PushImageResponse]:
        return self._once(self.image_transfers.push(requests))

    def export_volume(self, request: pb.ExportVolumeRequest) -> AsyncGenerator[pb.VolumeAnswer]:
        own_id = self.consensus.node_id
        return self._collected(
            volume_calls.export_volume(self.store.view, self.agents, request, own_id=own_id)
        )

    def import_volume(
        self, requests: AsyncIterator[pb.ImportVolumeRequest]
    ) -> AsyncGenerator[pb.VolumeAnswer]:
        own_id = self.consensus.node_id
        return self._once(volume_calls.import_volume(self.store.view, self.agents, requests, own_id=own_id))

    def remove_volume(self, request: pb.RemoveVolumeRequest) -> AsyncGenerator[pb.VolumeAnswer]:
        own_id = self.consensus.node_id
        return self._collected(volume_calls.remove_volume(self.store, self.agents, request, own_id=own_id))

    def check_mounts(self, request: pb.CheckMountsRequest) -> AsyncGenerator[pb.CheckedMounts]:
        return self._collected(volume_calls.check_mounts(self.store.view, self.agents, request))

    def move_volume(self, request: pb.MoveVolumeRequest) -> AsyncGenerator[pb.MoveVolumeResponse]:
        own_id = self.consensus.node_id
        return self._collected(volume_moves.move_volume(self.store, self.agents, request, own_id=own_id))

    def service_stats(self, request: pb.ServiceStatsRequest) -> AsyncGenerator[pb.ServiceStatsResponse]:
        return self._collected(service_stats(self.store.view, self.agents, request))

    def usage_history(self, request: pb.UsageHistoryRequest) -> AsyncGenerator[pb.UsageHistoryResponse]:
        own_id = self.consensus.node_id
        return self._collected(usage_history(self.store.view, self.agents, request, own_id=own_id))

    def disk_usage(self, request: pb.DiskUsageRequest) -> AsyncGenerator[pb.NodeDiskUsage]:
        call = pb.AgentCall(disk_usage=pb.DiskUsageCall(verbose=request.verbose))
        return self._collected(request_each(self.store.view, self.agents, call, lambda a: a.disk_usage))

    def prune(self, request: pb.PruneRequest) -> AsyncGenerator[pb.NodePruned]:
        call = pb.AgentCall(prune=request.options)
        call.prune.spared_images.extend(local_images(self.store.view))
        return self._collected(request_each(self.store.view, self.agents, call, lambda a: a.pruned))

    async def _collected[R](self, responses: AsyncGenerator[R]) -> AsyncGenerator[R]:
        """Yields the responses while this manager leads, after a read barrier as for any other read.

        Raises NotLeader or Unavailable, also before anything has started.
        """
        await self.consensus.barrier()
        async with aclosing(while_leading(self.consensus, responses)) as collected:
            async for response in collected:
                yield response

    async def _once[R](self, responses: AsyncGenerator[R]) -> AsyncGenerator[R]:
        """Yields the output of a command that must not run twice, while this manager leads.

        Raises NotLeader only before the command has started: the caller then starts it elsewhere. Afterwards,
        a change of leader raises UnknownOutcome.
        """
        await self.consensus.barrier()
        try:
            async with aclosing(while_leading(self.consensus, responses)) as outputs:
                async for output in outputs:
                    yield output
        except NotLeader as error:
            raise UnknownOutcome("the swarm's leader changed while the command ran") from error
