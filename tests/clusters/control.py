"""Calls of a lab's control API, which are retried while it has no leader."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from time import monotonic
from uuid import uuid4

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError, Unavailable, UnknownOutcome
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.lab.cluster import Lab

CALL_TIMEOUT_SECONDS = 10.0
RETRY_SECONDS = 0.02


async def persistently[Response](
    lab: Lab, call: Callable[[NodeClient], Awaitable[Response]], *, timeout: float = 30.0
) -> Response:
    """Returns the response of any live manager. Retries until the timeout, then raises the last error."""
    last: SwarmletError | None = None
    deadline = monotonic() + timeout
    while monotonic() < deadline:
        for node in lab.live_managers():
            try:
                async with NodeClient(node.socket) as client:
                    return await call(client)
            except (Unavailable, UnknownOutcome, FailedPrecondition) as error:
                last = error
        await asyncio.sleep(RETRY_SECONDS)
    raise last or Unavailable("no manager of the lab is alive")


def service_spec(
    name: str,
    image_and_command: Sequence[str],
    *,
    replicas: int,
    ports: Sequence[tuple[int, int]] = (),
    parallelism: int = 1,
    monitor_seconds: float = 1.0,
    restart_delay_seconds: float = 0.0,
) -> pb.ServiceSpec:
    """A replicated service; `ports` are (published, target), the first of the words the image."""
    spec = pb.ServiceSpec(name=name)
    container = spec.task_template.container_spec
    container.image = image_and_command[0]
    container.args.extend(image_and_command[1:])
    container.stop_grace_period_ns = 2 * 10**9
    spec.task_template.restart_policy.delay_ns = round(restart_delay_seconds * 1e9)
    spec.mode.replicated.replicas = replicas
    spec.update_config.parallelism = parallelism
    spec.update_config.monitor_ns = round(monitor_seconds * 1e9)
    for published, target in ports:
        spec.endpoint_spec.ports.add(published_port=published, target_port=target)
    return spec


async def create(lab: Lab, spec: pb.ServiceSpec) -> str:
    """Creates a service; returns its id."""
    request = pb.CreateServiceRequest(operation_id=uuid4().hex, spec=spec)

    async def call(client: NodeClient) -> str:
        return (
            await result_or_raise(client.control.CreateService(request, timeout=CALL_TIMEOUT_SECONDS))
        ).service_id

    return await persistently(lab, call)


async def change(lab: Lab, service_id: str, edit: Callable[[pb.ServiceSpec], None]) -> None:
    """Reads a service, edits its spec, writes it back."""
    operation = uuid4().hex

    async def call(client: NodeClient) -> None:
        got = await result_or_raise(
            client.control.GetService(pb.GetServiceRequest(reference=service_id), timeout=5.0)
        )
        spec = got.service.spec
        edit(spec)
        request = pb.UpdateServiceRequest(
            operation_id=operation, service_id=service_id, version=got.service.version.index, spec=spec
        )
        await result_or_raise(client.control.UpdateService(request, timeout=CALL_TIMEOUT_SECONDS))

    await persistently(lab, call)


async def create_network(lab: Lab, name: str) -> str:
    """An overlay; returns its id."""
    request = pb.CreateNetworkRequest(
        operation_id=uuid4().hex,
        spec=pb.NetworkSpec(name=name, driver_configuration=pb.Driver(name="overlay")),
    )

    async def call(client: NodeClient) -> str:
        return (
            await result_or_raise(client.control.CreateNetwork(request, timeout=CALL_TIMEOUT_SECONDS))
        ).network_id

    return await persistently(lab, call)


async def set_availability(lab: Lab, name: str, availability: pb.NodeAvailability.ValueType) -> None:
    operation = uuid4().hex
    node_id = lab.layout.node(name).node_id

    async def call(client: NodeClient) -> None:
        got = await result_or_raise(client.control.GetNode(pb.GetNodeRequest(reference=node_id), timeout=5.0))
        spec = got.node.spec
        spec.availability = availability
        request = pb.UpdateNodeRequest(
            operation_id=operation, node_id=node_id, version=got.node.version.index, spec=spec
        )
        await result_or_raise(client.control.UpdateNode(request, timeout=CALL_TIMEOUT_SECONDS))

    await persistently(lab, call)
