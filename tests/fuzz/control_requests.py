"""Requests to Control: what users, and whoever reaches the daemon's socket, ask for.

A real Control upon a real store. Only SwarmletErrors may come back, and whatever was
accepted must be a state that the store's invariants hold for and every controller can
plan from.

The input: pieces, each a byte that names the method (its highest bit: with the version
that the object has now) and the encoded request.
"""

import asyncio
import random
import re
from collections.abc import Sequence
from contextlib import aclosing
from datetime import timedelta
from typing import Any

from google.protobuf.message import DecodeError, Message

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.v1 import control_pb2
from swarmlet.manager.controllers import all_controllers
from swarmlet.manager.usage import UsageCache
from swarmlet.node.manager.extensions import CONTROLLERS
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables
from swarmlet.store.verify import violations
from tests.builders import NOW, a_config, a_global_service, a_network, a_node, a_secret, a_service, a_task
from tests.fuzz.mutate import mutate_bytes, mutate_encoded, mutate_pieces, pack, unpack
from tests.fuzz.target import require
from tests.sim.harness.world.clock import run_virtually
from tests.unit.control.fakes import ControlFixture, make_fixture
from tests.unit.control.fixtures import an_office

METHOD_BITS, WITH_CURRENT_VERSION = 0x7F, 0x80
QUIET_SECONDS = 60
"""Of virtual time, after which events that nobody makes are not waited for any more."""
PLAN_ROUNDS = 3
EDITS_PER_PLAN = 20
"""Committed of each plan: what was asked for may be large, and the test's time is not."""


def _snake(name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()


_SERVICE = control_pb2.DESCRIPTOR.services_by_name["Control"]
METHODS: Sequence[tuple[str, type[Message]]] = [
    (_snake(method.name), getattr(pb, method.input_type.name))
    for method in _SERVICE.methods
    if not method.client_streaming
]
_NUMBERS = {name: number for number, (name, _) in enumerate(METHODS)}


def request(method: str, message: Message, *, current: bool = False) -> bytes:
    """A piece of an input."""
    return bytes([_NUMBERS[method] | (WITH_CURRENT_VERSION if current else 0)]) + message.SerializeToString()


class ControlRequests:
    about = "requests to Control, and the controllers' plans for what was accepted"

    def __init__(self) -> None:
        self._cluster = run_virtually(an_office).cluster

    def seeds(self) -> list[bytes]:
        return [pack(pieces) for pieces in _stories()]

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        return mutate_pieces(data, rng, _mutate_piece)

    def check(self, data: bytes) -> None:
        pieces = unpack(data)
        fixture = _fixture(self._cluster)
        run_virtually(lambda: _request_all(fixture, pieces))
        run_virtually(lambda: plan_all(fixture.store))

    def close(self) -> None:
        pass


def _mutate_piece(piece: bytes, rng: random.Random) -> bytes:
    if not piece or rng.random() < 0.02:
        return mutate_bytes(piece, rng)
    number = rng.randrange(len(METHODS)) if rng.random() < 0.05 else piece[0] & METHOD_BITS
    kind = METHODS[number % len(METHODS)][1]
    current = WITH_CURRENT_VERSION if rng.random() < 0.8 else 0
    return bytes([number | current]) + mutate_encoded(piece[1:], kind, rng)


def _fixture(cluster: pb.Cluster) -> ControlFixture:
    web = a_service("web", replicas=2, id="service-web")
    web.spec.endpoint_spec.ports.add(target_port=80, published_port=8080)
    return make_fixture(
        cluster,
        a_node("alpha", id="one", role=pb.NODE_ROLE_MANAGER),
        a_node("beta", id="two", labels={"zone": "b"}),
        web,
        a_global_service("agent", id="service-agent"),
        a_task(web, slot=1, node_id="one", id="task-1"),
        a_task(web, slot=2, node_id="two", id="task-2", state=pb.TASK_STATE_FAILED),
        a_network("front", id="net-front"),
        a_secret("key", id="secret-key"),
        a_config("conf", id="config-conf"),
    )


async def _request_all(fixture: ControlFixture, pieces: list[bytes]) -> None:
    for piece in pieces:
        if piece:
            await _send_request(fixture, piece)
        found = list(violations(fixture.store.view, fixture.store.applied_index))
        require(not found, f"the store is not in order: {found[:3]}")


async def _send_request(fixture: ControlFixture, piece: bytes) -> None:
    method, kind = METHODS[(piece[0] & METHOD_BITS) % len(METHODS)]
    message = kind()
    try:
        message.ParseFromString(piece[1:])
    except DecodeError:
        # gRPC does not hand on what it cannot read.
        return
    if piece[0] & WITH_CURRENT_VERSION:
        _set_current_version(fixture.store.view, message)
    try:
        response = getattr(fixture.control, method)(message)
        if hasattr(response, "__aiter__"):
            async with asyncio.timeout(QUIET_SECONDS), aclosing(response) as responses:
                (await anext(responses)).SerializeToString()
        else:
            (await response).SerializeToString()
    except SwarmletError as refused:
        require(len(str(refused)) < 1_000_000, "an error as large as an object")
    except StopAsyncIteration:
        return
    except TimeoutError:
        require(method == "events", f"{method} does not answer")


def _set_current_version(view: Tables, message: Any) -> None:
    if "version" not in message.DESCRIPTOR.fields_by_name:
        return
    reference = next((getattr(message, n) for n in ("service_id", "node_id") if hasattr(message, n)), None)
    found: pb.Cluster | pb.Service | pb.Node | None = view.cluster() if reference is None else None
    if isinstance(reference, str):
        found = view.services.get(reference) or view.services.by_name(reference) or view.nodes.get(reference)
    if found is not None:
        message.version = found.version.index


async def plan_all(store: Store) -> None:
    """A few rounds of every controller over everything."""
    for number in range(PLAN_ROUNDS):
        now = NOW + timedelta(seconds=10 * number)
        for controller in all_controllers(CONTROLLERS, UsageCache()):
            for key in list(controller.all_keys(store.view)):
                plan = controller.plan(store.view, key, now)
                await store.batch(plan.edits[:EDITS_PER_PLAN])
    found = list(violations(store.view, store.applied_index))
    require(not found, f"after planning the store is not in order: {found[:3]}")


# ---- what is asked for in earnest ------------------------------------------------


def _stories() -> list[list[bytes]]:
    full = _a_full_spec()
    web = a_service("web", replicas=5).spec
    web.task_template.container_spec.image = "web:2"
    worker = pb.NodeSpec(role=pb.NODE_ROLE_WORKER, availability=pb.NODE_AVAILABILITY_DRAIN)
    created = request("create_service", pb.CreateServiceRequest(operation_id="o1", spec=full))
    updated = request(
        "update_service", pb.UpdateServiceRequest(service_id="service-web", spec=web), current=True
    )
    rolled_back = request(
        "update_service", pb.UpdateServiceRequest(service_id="web", rollback="previous"), current=True
    )
    back = request("create_network", pb.CreateNetworkRequest(operation_id="o2", spec=_a_network_spec()))
    on_back = a_service("on-back").spec
    on_back.task_template.networks.add(target="back")
    return [
        [back, request("create_service", pb.CreateServiceRequest(spec=on_back))],
        [back, request("remove_network", pb.RemoveNetworkRequest(network_id="back"))],
        [created, request("get_service", pb.GetServiceRequest(reference="full"))],
        [updated, rolled_back],
        [updated, created, request("remove_service", pb.RemoveServiceRequest(service_id="full"))],
        [request("update_node", pb.UpdateNodeRequest(node_id="two", spec=worker), current=True)],
        [request("remove_node", pb.RemoveNodeRequest(node_id="two", force=True))],
        [_cluster_update(), request("get_cluster", pb.GetClusterRequest())],
        *([request(name, kind())] for name, kind in METHODS),
        *(
            [request(name, _with_filters(kind))]
            for name, kind in METHODS
            if "filters" in kind.DESCRIPTOR.fields_by_name and name.startswith("list_")
        ),
        [request("watch", pb.WatchRequest(kinds=["task"], service_id="service-web"))],
        [
            request("service_logs", _a_log_request()),
            request("get_task", pb.GetTaskRequest(reference="task-1")),
        ],
    ]


def _cluster_update() -> bytes:
    spec = pb.ClusterSpec(name="default")
    spec.orchestration.task_history_retention_limit = 3
    spec.dispatcher.heartbeat_period_ns = 10**9
    spec.ca_config.node_cert_expiry_ns = 90 * 24 * 3600 * 10**9
    return request(
        "update_cluster", pb.UpdateClusterRequest(spec=spec, rotate_worker_token=True), current=True
    )


def _with_filters(kind: type[Message]) -> Message:
    requested: Any = kind()
    requested.filters.add(key="name", values=["web", "al"])
    requested.filters.add(key="label", values=["a=b"])
    return requested  # type: ignore[no-any-return]


def _a_log_request() -> pb.ServiceLogsRequest:
    request = pb.ServiceLogsRequest(reference="web")
    request.options.stdout = True
    request.options.tail = 3
    return request


def _a_network_spec() -> pb.NetworkSpec:
    spec = pb.NetworkSpec(name="back", ipv6_enabled=True, attachable=True)
    spec.driver_configuration.name = "overlay"
    spec.driver_configuration.options["com.docker.network.driver.overlay.vxlanid_list"] = "5000"
    spec.ipam_options.configs.add(
        subnet="10.9.0.0/24",
        ip_range="10.9.0.16/28",
        gateway="10.9.0.1",
        auxiliary_addresses={"router": "10.9.0.17"},
    )
    spec.ipam_options.configs.add(subnet="fd00:9::/64")
    return spec


def _a_full_spec() -> pb.ServiceSpec:
    spec = a_service("full", replicas=3).spec
    spec.labels["team"] = "a"
    task = spec.task_template
    container = task.container_spec
    container.env.append("A=b")
    container.hostname = "{{.Node.Hostname}}-{{.Task.Slot}}"
    container.mounts.add(type=pb.MOUNT_TYPE_BIND, source="/srv", target="/data")
    container.mounts.add(type=pb.MOUNT_TYPE_TMPFS, target="/tmp")
    container.healthcheck.test.extend(["CMD", "true"])
    container.healthcheck.interval_ns = 10**9
    container.stop_grace_period_ns = 10**10
    secret = container.secrets.add(secret_id="secret-key", secret_name="key")
    secret.file.name = "key"
    task.networks.add(target="front", aliases=["f"])
    task.placement.constraints.append("node.labels.zone==b")
    task.placement.preferences.add().spread.spread_descriptor = "node.labels.zone"
    task.placement.max_replicas = 2
    task.resources.limits.memory_bytes = 64 << 20
    task.resources.reservations.nano_cpus = 10**8
    task.restart_policy.delay_ns = 10**9
    task.restart_policy.max_attempts = 3
    task.restart_policy.window_ns = 10**10
    spec.update_config.parallelism = 1
    spec.update_config.delay_ns = 10**9
    spec.update_config.max_failure_ratio = 0.5
    spec.endpoint_spec.ports.add(target_port=80, publish_mode=pb.PUBLISH_MODE_HOST)
    spec.endpoint_spec.ports.add(target_port=443, published_port=8443)
    return spec
