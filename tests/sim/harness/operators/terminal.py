"""Runs `swarmlet ...` against a simulated manager: the real command, from its words to its exit status.

It speaks ttRPC with the real server of the local socket. Only time, threads, the socket and the requests to
registries are simulated.
"""

import functools
import importlib
import io
import os
import queue
import random
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, cast
from unittest import mock

import grpc

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.v1 import control_pb2
from swarmlet.cli import root
from swarmlet.client import client
from swarmlet.control.interface import CallOptions
from swarmlet.control.serving.grpc import add_control_to_server
from swarmlet.convergence.stopwatch import RunningTimes
from swarmlet.monitoring import report
from swarmlet.registry import distribution, pinning
from swarmlet.registry.reference import ImageReference
from swarmlet.transport.connection import Connection
from swarmlet.transport.ttrpc import blocking
from swarmlet.transport.ttrpc.server import Server
from tests.command_modules import COMMAND_MODULES
from tests.sim.harness.operators import lockstep
from tests.sim.harness.world.cluster_hosts import SimManager, manager_on
from tests.sim.harness.world.cluster_world import ClusterWorld, run_in
from tests.sim.harness.world.processes import Process
from tests.sim.harness.world.transports import Listener, dial

_PROTOCOL = "ttrpc"


@dataclass(frozen=True)
class Result:
    status: int
    stdout: str
    stderr: str


class Terminal:
    """One command runs at a time. `home` is the user's directory, without logins or contexts."""

    def __init__(self, world: ClusterWorld, home: Path) -> None:
        self._world = world
        self._home = home
        self._listeners: dict[SimManager, Listener] = {}
        self._sockets: list[_Socket] = []
        self._process: Process

    async def run(self, host: str, words: Sequence[str]) -> Result:
        """Runs a command at the socket of the manager on `host`."""
        self._process = self._world.process(host)
        with self._simulated():
            return cast(Result, await run_in(self._process, lambda: self._run(words)))

    async def _run(self, words: Sequence[str]) -> Result:
        try:
            return await lockstep.run_blocking(lambda: _main(["-H", "/simulated.sock", *words]))
        finally:
            while self._sockets:
                self._sockets.pop().close()

    @contextmanager
    def _simulated(self) -> Iterator[None]:
        def channel(_path: str, **options: Any) -> blocking.BlockingChannel:
            return blocking.BlockingChannel(self._connect, **options)

        environment = {"HOME": str(self._home), "DOCKER_CONFIG": str(self._home)}
        with ExitStack() as stack:
            for module, name, stand_in in _blocking_imports():
                stack.enter_context(mock.patch.object(module, name, stand_in))
            for patch in (
                mock.patch.dict(RunningTimes.__init__.__kwdefaults__, wall_clock=lockstep.wall_clock),
                mock.patch.object(client, "BlockingChannel", channel),
                mock.patch.object(client.Address, "check", lambda address: self._check(address)),
                mock.patch.object(client.Address, "_age_of", lambda *_: None),
                mock.patch.object(client.Address, "failure", lambda _: ("", 0.0)),
                mock.patch.object(distribution, "look_up", self._look_up),
                # For operation ids, from which the ids of objects follow.
                mock.patch.object(os, "urandom", random.Random(self._world.rng.random()).randbytes),
                mock.patch.dict(os.environ, environment),
            ):
                stack.enter_context(patch)
            yield

    def _check(self, address: client.Address) -> None:
        if self._world.hosts[self._process.host].daemon is None:
            raise address._cannot_connect()

    def _connect(self) -> blocking.Connection:
        socket, process = _Socket(), self._process
        try:
            lockstep.block_on(
                lambda: dial(
                    self._world.network, process, process.host, _PROTOCOL, lambda: socket, self._listener_on
                )
            )
        except SwarmletError as error:
            raise blocking.CallFailed(blocking.StatusCode.UNAVAILABLE, error.message) from error
        self._sockets.append(socket)
        return _Connection(cast(Any, socket))

    def _listener_on(self, host: str) -> Listener:
        manager = manager_on(self._world, host)
        if manager not in self._listeners:
            server = _local_server(manager)
            accept = {_PROTOCOL: lambda _: server.accept()}
            self._listeners[manager] = Listener(manager.listener.process, accept)
        return self._listeners[manager]

    def _look_up(self, reference: ImageReference, *_: object, **__: object) -> distribution.Image:
        name = f"{reference.path.removeprefix('library/')}:{reference.tag}"
        found = reference.digest or self._world.registry.digests.get(name)
        if found is None:
            raise distribution.RegistryError(f"the registry has no {name}")
        return distribution.Image(found, ())


def _main(words: list[str]) -> Result:
    stdout, stderr = (io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2))
    try:
        with redirect_stdout(stdout), redirect_stderr(stderr):
            root.cli.main(words, prog_name="swarmlet")
    except SystemExit as end:
        texts = [cast(io.BytesIO, stream.buffer).getvalue().decode() for stream in (stdout, stderr)]
        return Result(int(end.code or 0), *texts)


@functools.cache
def _blocking_imports() -> list[tuple[ModuleType, str, object]]:
    """Where the modules of commands have imported what blocks, and what they get instead."""
    modules = [importlib.import_module(name) for name in COMMAND_MODULES]
    return [
        (module, name, stand_in)
        for original, stand_in in lockstep.stand_ins().items()
        for module in (*modules, blocking, pinning)
        for name, value in vars(module).items()
        if value is original
    ]


def _local_server(manager: SimManager) -> Server:
    async def info(*_: object) -> pb.SwarmInfoResponse:
        return pb.SwarmInfoResponse(runtime="docker")

    async def list_problems(request: pb.ListProblemsRequest, *_: object) -> pb.ListProblemsResponse:
        leader = manager.raft.leader
        known = pb.SwarmInfoResponse(leader_id=leader.node_id if leader else "")
        node = SimpleNamespace(
            hostname=manager.address, info=lambda: known, control=manager.control.with_options
        )
        with mock.patch.object(report, "time", SimpleNamespace(time=lockstep.wall_clock)):
            return await report.report(cast(Any, node), request, CallOptions())

    server = Server()
    add_control_to_server(manager.control.with_options, cast(grpc.aio.Server, server))
    handlers = {
        name: grpc.unary_unary_rpc_method_handler(answer, request.FromString, response.SerializeToString)
        for name, answer, request, response in (
            ("Info", info, pb.SwarmInfoRequest, pb.SwarmInfoResponse),
            ("ListProblems", list_problems, pb.ListProblemsRequest, pb.ListProblemsResponse),
        )
    }
    service = control_pb2.DESCRIPTOR.services_by_name["LocalSwarm"]
    server.add_registered_method_handlers(service.full_name, handlers)
    return server


class _Socket(Connection):
    """A simulated connection with the methods of a blocking socket."""

    def __init__(self) -> None:
        self._received = lockstep.Queue()
        self._timeout: float | None = None

    def data_received(self, data: bytes) -> None:
        self._received.put(data)

    def connection_lost(self, _error: Exception | None) -> None:
        self._received.put(b"")

    def settimeout(self, seconds: float | None) -> None:
        self._timeout = seconds

    def sendall(self, data: bytes) -> None:
        self.write(data)

    def recv(self, _size: int) -> bytes:
        try:
            return cast(bytes, self._received.get(self._timeout))
        except queue.Empty:
            raise TimeoutError from None

    def close(self) -> None:
        self.abort()

    def shutdown(self, _how: int) -> None:
        self.abort()


class _Connection(blocking.Connection):
    def is_open(self) -> bool:
        return cast(_Socket, self._socket).is_open
