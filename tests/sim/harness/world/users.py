"""The users of a simulated cluster: their requests, responses and watches.

They call a random manager, retry with the same operation id, and record each response for the final checks.
"""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, cast

from swarmlet.api import pb
from swarmlet.api.errors import Conflict, NotFound, NotLeader, SwarmletError, Unavailable, UnknownOutcome
from swarmlet.api.ids import new_id
from swarmlet.api.modes import is_job
from swarmlet.control.serving.grpc import ConnectionLost
from tests.sim.harness.checks.registers import Registers, Response, State, Use
from tests.sim.harness.world.cluster_hosts import manager_on
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.sim.harness.world.network import call, open_stream
from tests.sim.harness.world.processes import Process

ATTEMPTS_MAX = 8
SECOND = 1_000_000_000


class GaveUp(Exception):
    """A write got no definite response despite retries."""


@dataclass
class Promises:
    """The responses to users' writes, by operation id."""

    done: dict[str, int] = field(default_factory=dict)
    """Acknowledged, with the index that was named."""
    always_done: set[str] = field(default_factory=set)
    """Of those, the ones that cannot have turned out to change nothing."""
    refused: set[str] = field(default_factory=set)
    """Refused for certain, every time they were asked."""


class User:
    def __init__(
        self,
        world: ClusterWorld,
        process: Process,
        promises: Promises,
        rng: random.Random,
        registers: Registers | None = None,
    ) -> None:
        self.world = world
        self._process = process
        self._promises = promises
        self._registers = registers or Registers()
        self.rng = rng

    # ---- one question

    async def read(self, method: str, request: Any) -> Any:
        return await self._send_request(method, request, self.rng.choice(self.world.manager_names))

    async def _send_request(self, method: str, request: Any, name: str) -> Any:
        def handler() -> Any:
            return getattr(manager_on(self.world, name).control, method)

        timeout = self.rng.choice([3.0, 20.0])
        return await call(self.world.network, self._process, name, handler, request, timeout=timeout)

    async def write(self, method: str, request: Any) -> Any:
        """Sends a write, with retries. Raises the cluster's definite refusal, or GaveUp."""
        request.operation_id = operation_id = new_id(self.rng)
        is_uncertain = False
        for _ in range(ATTEMPTS_MAX):
            try:
                response = await self._send_request(
                    method, request, self.rng.choice(self.world.manager_names)
                )
            except UnknownOutcome, ConnectionLost:
                is_uncertain = True
            except NotLeader, Unavailable:
                pass
            except SwarmletError as error:
                if is_uncertain:
                    raise GaveUp(method) from error
                self._promises.refused.add(operation_id)
                raise
            else:
                self._promises.done[operation_id] = response.index
                if method in ("create_service", "remove_service"):
                    self._promises.always_done.add(operation_id)
                return response
            await asyncio.sleep(self.rng.uniform(0.05, 1.0))
        raise GaveUp(method)

    # ---- what people do

    async def create(self, spec: pb.ServiceSpec, *, must_complete: bool = False) -> str:
        """`must_complete`: as a stack deploys a service whose completion others wait for."""
        request = pb.CreateServiceRequest(spec=spec)
        if must_complete:
            request.deployment.MergeFrom(pb.Deployment(id="first", key=spec.name, must_complete=True))
        response = await self.write("create_service", request)
        return str(response.service_id)

    async def remove(self, service_id: str) -> None:
        await self.write("remove_service", pb.RemoveServiceRequest(service_id=service_id))

    async def update(self, service_id: str, **changes: Any) -> None:
        """`image`, `replicas`, `autoscale`, `max_replicas`, `force`, `pre_start_timeout_seconds`; or one of
        `rebalance`, `promote` and `rollback`. May be refused as out of sequence.
        """
        got = await self.read("get_service", pb.GetServiceRequest(reference=service_id))
        request = pb.UpdateServiceRequest(service_id=service_id, version=got.service.version.index)
        request.spec.CopyFrom(got.service.spec)
        if "image" in changes:
            request.spec.task_template.container_spec.image = changes["image"]
        if "replicas" in changes and is_job(request.spec.mode):
            request.spec.mode.replicated_job.total_completions = changes["replicas"]
        elif "replicas" in changes:
            request.spec.mode.replicated.replicas = changes["replicas"]
        if "max_replicas" in changes:
            request.spec.task_template.placement.max_replicas = changes["max_replicas"]
        if changes.get("force"):
            request.spec.task_template.force_update += 1
        if "autoscale" in changes:
            request.spec.mode.replicated.autoscale.CopyFrom(changes["autoscale"])
        if "pre_start_timeout_seconds" in changes:
            request.spec.pre_start.timeout_ns = int(changes["pre_start_timeout_seconds"] * SECOND)
        request.promote = changes.get("promote", False)
        request.rollback = "previous" if changes.get("rollback") else ""
        request.rebalance = changes.get("rebalance", False)
        await self.write("update_service", request)

    async def set_node(self, name: str, **changes: Any) -> None:
        """Updates a node's `availability` or its `zone` label."""
        got = await self.read("get_node", pb.GetNodeRequest(reference=name))
        request = pb.UpdateNodeRequest(node_id=name, version=got.node.version.index)
        request.spec.CopyFrom(got.node.spec)
        if "availability" in changes:
            request.spec.availability = changes["availability"]
        if "zone" in changes:
            request.spec.labels["zone"] = changes["zone"]
        await self.write("update_node", request)

    async def remove_node(self, name: str) -> None:
        await self.write("remove_node", pb.RemoveNodeRequest(node_id=name, force=True))

    # ---- registers

    async def get(self, register: str) -> State:
        """Reads a register. Raises SwarmletError if the manager does not respond."""
        use = self._registers.begin(register, Use("read", self.world.time()))
        try:
            got = await self.read("get_service", pb.GetServiceRequest(reference=register))
            use.saw = (got.service.spec.labels["made"], got.service.spec.labels["value"])
        except NotFound:
            pass
        use.end(self.world.time(), Response.DONE)
        return use.saw

    async def put(self, register: str) -> None:
        """Creates a register, or gives it a new value by compare-and-set."""
        value = new_id(self.rng)
        use = Use("create", 0.0, value=value)
        spec = a_spec(register, 0)
        spec.labels.update(made=value, value=value)
        got = await self._find_register(register)
        if got is None:
            request: Any = pb.CreateServiceRequest(spec=spec)
            await self._use(register, use, "create_service", request)
            return
        labels = got.spec.labels
        use.act, use.expects = "update", (labels["made"], labels["value"])
        spec.labels["made"] = labels["made"]
        request = pb.UpdateServiceRequest(service_id=got.id, version=got.version.index, spec=spec)
        await self._use(register, use, "update_service", request)

    async def drop(self, register: str) -> None:
        got = await self._find_register(register)
        if got is not None:
            labels = got.spec.labels
            use = Use("remove", 0.0, expects=(labels["made"], labels["value"]))
            await self._use(register, use, "remove_service", pb.RemoveServiceRequest(service_id=got.id))

    async def _find_register(self, register: str) -> pb.Service | None:
        try:
            got = await self.read("get_service", pb.GetServiceRequest(reference=register))
        except NotFound:
            return None
        return cast(pb.Service, got.service)

    async def _use(self, register: str, use: Use, method: str, request: Any) -> None:
        use.began = self.world.time()
        self._registers.begin(register, use)
        try:
            await self.write(method, request)
        except Conflict, NotFound:
            use.end(self.world.time(), Response.REFUSED)
        else:
            use.end(self.world.time(), Response.DONE)

    async def insist(self, act: Any) -> None:
        """Repeats `act()` until it is done."""
        while True:
            try:
                await act()
                return
            except SwarmletError, GaveUp:
                await asyncio.sleep(0.5)


def a_spec(
    name: str,
    replicas: int = 1,
    *,
    image: str = "ok:1",
    port: int | None = None,
    restart_seconds: float = 0.0,
    parallelism: int = 1,
    delay_seconds: float = 0.0,
    monitor_seconds: float = 1.0,
    start_first: bool = False,
    on_failure: pb.FailureAction.ValueType = pb.FAILURE_ACTION_PAUSE,
    constraints: Sequence[str] = (),
    is_global: bool = False,
    condition: pb.RestartCondition.ValueType = pb.RESTART_CONDITION_ANY,
    attempts: int = 0,
    cpus: int = 0,
    memory_gib: int = 0,
    max_replicas: int = 0,
    host_port: int = 0,
    volume: str = "",
    is_pinned: bool = False,
    single_writer: bool = False,
    is_named: bool = False,
    runs_to_end: bool = False,
    canary: int = 0,
    canary_wait_seconds: float = 0.0,
    pre_start_seconds: float | None = None,
) -> pb.ServiceSpec:
    """Builds a service spec. `port` is published, and 0 lets the cluster choose it. `cpus` are reserved.

    `runs_to_end` makes it a job, and `is_named` puts the slot into each task's hostname.
    """
    spec = pb.ServiceSpec(name=name)
    if is_global:
        getattr(spec.mode, "global").SetInParent()
    else:
        spec.mode.replicated.replicas = replicas
    template = spec.task_template
    template.container_spec.image = image
    template.restart_policy.delay_ns = int(restart_seconds * SECOND)
    template.restart_policy.condition = condition
    template.restart_policy.max_attempts = attempts
    template.resources.reservations.nano_cpus = cpus * SECOND
    template.placement.constraints.extend(constraints)
    template.resources.reservations.memory_bytes = memory_gib << 30
    template.placement.max_replicas = max_replicas
    if volume:
        template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source=volume, target="/data")
    if is_pinned:
        template.placement.pin_volumes = True
    if single_writer:
        template.placement.single_writer = True
    if is_named:
        template.container_spec.hostname = name + "-{{.Task.Slot}}"
    if host_port:
        spec.endpoint_spec.ports.add(
            target_port=81, published_port=host_port, publish_mode=pb.PUBLISH_MODE_HOST
        )
    for config in (spec.update_config, spec.rollback_config):
        config.parallelism = parallelism
        config.delay_ns = int(delay_seconds * SECOND)
        config.monitor_ns = int(monitor_seconds * SECOND)
        config.order = pb.UPDATE_ORDER_START_FIRST if start_first else pb.UPDATE_ORDER_STOP_FIRST
    spec.update_config.failure_action = on_failure
    if port is not None:
        spec.endpoint_spec.ports.add(target_port=80, published_port=port)
    if canary:
        spec.canary.tasks, spec.canary.wait_ns = canary, int(canary_wait_seconds * SECOND)
    if pre_start_seconds is not None:
        spec.pre_start.steps.add(args=[str(pre_start_seconds)])
    return as_job(spec) if runs_to_end else spec


def as_job(spec: pb.ServiceSpec) -> pb.ServiceSpec:
    """A job that does as many tasks as the service has replicas, as many at once as an update replaces."""
    job = pb.ServiceSpec()
    job.CopyFrom(spec)
    job.ClearField("update_config")
    job.ClearField("rollback_config")
    if spec.mode.WhichOneof("mode") == "global":
        job.mode.global_job.SetInParent()
    else:
        replicas = spec.mode.replicated.replicas
        job.mode.replicated_job.total_completions = replicas
        job.mode.replicated_job.max_concurrent = spec.update_config.parallelism or replicas
    return job


class Watching:
    """A client of Control.watch that keeps what it is told, and asks another manager when the stream ends."""

    def __init__(self, world: ClusterWorld, process: Process, rng: random.Random) -> None:
        self._world = world
        self._process = process
        self._rng = rng
        self.objects: dict[tuple[str, str], bytes] = {}
        self._told_until: int | None = None
        """The index up to which every change since the last snapshot was told."""

    async def run(self) -> None:
        while True:
            name = self._rng.choice(self._world.manager_names)
            try:
                await self._follow(name)
            except SwarmletError:
                pass
            await asyncio.sleep(0.3)

    async def _follow(self, name: str) -> None:
        async def serve(incoming: Any, send: Any) -> None:
            control = manager_on(self._world, name).control
            async for response in control.watch(pb.WatchRequest(kinds=["service", "task"])):
                send(response)

        stream, connection = await open_stream(self._world.network, self._process, name, serve)
        try:
            async for response in stream:
                self._take(response)
        finally:
            connection.close(0)

    def _take(self, response: pb.WatchResponse) -> None:
        if response.snapshot:
            self.objects.clear()
            self._told_until = None
        else:
            self._compare_with_what_happened(response)
        for event in response.events:
            kind = str(event.object.WhichOneof("object"))
            value = getattr(event.object, kind)
            if event.kind == pb.CHANGE_KIND_DELETE:
                self.objects.pop((kind, value.id), None)
            else:
                self.objects[kind, value.id] = value.SerializeToString(deterministic=True)

    def _compare_with_what_happened(self, response: pb.WatchResponse) -> None:
        """Checks that each change is reported once and in order, except deletions, which have no index."""
        reported = []
        for event in response.events:
            kind = str(event.object.WhichOneof("object"))
            if event.kind != pb.CHANGE_KIND_DELETE:
                value = getattr(event.object, kind)
                reported.append((int(value.version.index), kind, str(value.id)))
        if not reported:
            return
        last = max(index for index, _, _ in reported)
        if self._told_until is not None:
            happened = self._world.invariants.changes_between(self._told_until, last)
            if reported != happened:
                differ = sorted({*reported} ^ {*happened})[:3]
                self._world.invariants.violation(
                    f"a watcher was not told what happened, as it happened: {differ}"
                )
        self._told_until = last
