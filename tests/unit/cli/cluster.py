"""A daemon with the real Control and an in-memory store. Its services get running tasks at once."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, cast

import grpc.aio
from click.testing import CliRunner, Result

from swarmlet.api import pb
from swarmlet.api.v1.control_pb2_grpc import LocalSwarmServicer, add_LocalSwarmServicer_to_server
from swarmlet.cli.root import cli
from swarmlet.control.serving.grpc import add_control_to_server
from swarmlet.rules.rollouts.outcome import judged_rollout
from swarmlet.rules.rollouts.records import is_running
from swarmlet.store.rollouts import replica_reader
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from swarmlet.transport.ttrpc.server import Server
from tests.builders import a_node, a_task
from tests.unit.control.fakes import ControlFixture


class _Node(LocalSwarmServicer):
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._config_networks: list[pb.Network] = []

    async def Info(self, request: Any, context: Any) -> Any:
        return pb.SwarmInfoResponse(runtime=self._cluster.runtime)

    async def CreateConfigNetwork(self, request: Any, context: Any) -> Any:
        made = pb.Network(id=f"local-{request.spec.name}", spec=request.spec)
        made.spec.driver_configuration.name, made.spec.scope = "null", "local"
        self._config_networks.append(made)
        return pb.CreateNetworkResponse(network_id=made.id)

    async def ListConfigNetworks(self, request: Any, context: Any) -> Any:
        return pb.ListNetworksResponse(networks=self._config_networks)


class Cluster:
    """The swarm behind the daemon's socket. Tests run commands against it and inspect its store."""

    def __init__(self, socket: Path, fixture: ControlFixture) -> None:
        self.socket = socket
        self.fixture = fixture
        self.loop = asyncio.new_event_loop()
        self._lock = asyncio.Lock()
        self._services = {service.id: service for service in self.view.services}
        """As their tasks were last replaced."""
        self.runtime = "process"
        self.failing: set[str] = set()
        """Services whose tasks fail."""
        self.stuck: set[str] = set()
        """Services whose tasks no node can take."""
        self.ends_slowly = False
        """Whether the tasks of a removed service keep running until `end_tasks`."""

    @property
    def view(self) -> Tables:
        return self.fixture.store.view

    def run(self, *args: str, **kwargs: Any) -> Result:
        """Runs a command, and returns once the rollouts that it has opened have been judged."""
        result = CliRunner().invoke(cli, ["-H", str(self.socket), *args], prog_name="swarmlet", **kwargs)
        asyncio.run_coroutine_threadsafe(self._catch_up(), self.loop).result()
        return result

    def service(self, name: str) -> pb.Service:
        found = self.view.services.by_name(name)
        assert found is not None, name
        return found

    def versions(self) -> dict[str, int]:
        """Returns the version of each service, network, secret and config by id, to detect changes."""
        tables = (self.view.services, self.view.networks, self.view.secrets, self.view.configs)
        return {found.id: found.version.index for table in tables for found in table}

    def change(self, edit: Callable[[Transaction], None]) -> None:
        asyncio.run_coroutine_threadsafe(self.fixture.store.update(edit), self.loop).result()

    def end_tasks(self) -> None:
        """Deletes the tasks of removed services."""

        def end(transaction: Transaction) -> None:
            for task in transaction.view.tasks:
                if transaction.view.services.get(task.service_id) is None:
                    transaction.delete(pb.Task, task.id)

        self.change(end)

    def lose_node(self, service: str = "") -> None:
        """Assigns all tasks, or those of one service, to a new node that is Down."""

        def lose(transaction: Transaction) -> None:
            transaction.create(a_node("lost", id="lost", state=pb.NODE_STATE_DOWN))
            networks = {network.id: network for network in transaction.view.networks}
            for task in transaction.view.tasks:
                if service not in ("", task.service_name):
                    continue
                with transaction.edit(task) as changed:
                    changed.node_id = "lost"
                    for attached in task.spec.networks:
                        changed.networks_attachments.add(network=networks[attached.target])

        self.change(lose)

    async def work(self) -> None:
        """Replaces and judges a service's tasks whenever the service changes, in place of the leader."""
        store = self.fixture.store
        with store.watching(lambda change: isinstance(change.current, pb.Service)) as watcher:
            while True:
                await watcher.next()
                await self._catch_up()

    async def _catch_up(self) -> None:
        store = self.fixture.store
        async with self._lock:
            services = {service.id: service for service in self.view.services}
            for service in (self._services | services).values():
                before = self._services.get(service.id, pb.Service())
                if service.id not in services or _inputs(service) != _inputs(before):
                    await store.update(partial(self._replace_tasks, service=service))
                await store.update(partial(self._judge, service_id=service.id))
            self._services = services

    def _judge(self, transaction: Transaction, service_id: str) -> None:
        view, now = transaction.view, datetime.now(UTC)
        service = view.services.get(service_id)
        if service is not None and is_running(service):
            tasks = view.tasks.find("service", service_id)
            judged = judged_rollout(
                replica_reader(view, service, tasks, now).read(), tasks, view.nodes.get, now
            )
            if judged != service.rollouts[-1]:
                with transaction.edit(service) as changed:
                    changed.rollouts[-1].CopyFrom(judged)

    def _replace_tasks(self, transaction: Transaction, service: pb.Service) -> None:
        is_gone = transaction.view.services.get(service.id) is None
        if is_gone and self.ends_slowly:
            return
        for task in transaction.view.tasks.find("service", service.id):
            transaction.delete(pb.Task, task.id)
        if is_gone:
            return
        state, reason = pb.TASK_STATE_RUNNING, ""
        if service.spec.name in self.failing:
            state, reason = pb.TASK_STATE_FAILED, "no such file"
        elif service.spec.name in self.stuck:
            state, reason = pb.TASK_STATE_PENDING, "no suitable node"
        for slot in range(1, service.spec.mode.replicated.replicas + 1):
            status = pb.TaskStatus(err=reason)
            task = a_task(service, slot, state, desired=state, status=status)
            if state == pb.TASK_STATE_FAILED:
                # Nothing restarts it here.
                task.desired_state = pb.TASK_STATE_SHUTDOWN
                task.spec.restart_policy.condition = pb.RESTART_CONDITION_NONE
            transaction.create(task)


def _inputs(service: pb.Service) -> object:
    return service.spec, service.update_status, service.dependencies


@contextmanager
def served(cluster: Cluster) -> Iterator[None]:
    """Serves the cluster on its socket from another thread, because commands block."""
    loop = cluster.loop
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    server = Server()
    add_control_to_server(lambda _options: cluster.fixture.control, cast(grpc.aio.Server, server))
    # LocalSwarm implements only Info and the config networks.
    node = _Node(cluster)  # type: ignore[abstract]
    add_LocalSwarmServicer_to_server(node, cast(grpc.aio.Server, server))
    worker = asyncio.run_coroutine_threadsafe(cluster.work(), loop)
    try:
        asyncio.run_coroutine_threadsafe(server.listen(cluster.socket), loop).result()
        yield
    finally:
        worker.cancel()
        asyncio.run_coroutine_threadsafe(server.stop(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
