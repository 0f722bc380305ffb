"""Raft groups with real files, threads and loopback TCP, connected through relays and without TLS."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import cast

from swarmlet.api import pb
from swarmlet.ca.keyring import KeyRing, SealingKey
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import RaftNode, bootstrap
from swarmlet.raft.state import RaftSettings
from swarmlet.raft.transport import Connect, PeerStreams, StreamTransport
from swarmlet.transport.addresses import split_address
from tests.restoring import Whole

WAIT_TIMEOUT_SECONDS = 20.0

SETTINGS = RaftSettings(heartbeat_seconds=0.1, election_seconds_min=1.0, election_seconds_max=2.0)
"""Long election timeouts, because all managers share one process and one disk."""


_keys: dict[str, KeyRing] = {}


def keys_of(name: str) -> KeyRing:
    """Returns a manager's sealing keys, which stay the same across its restarts."""
    return _keys.setdefault(name, KeyRing(SealingKey.generate()))


class ListMachine:
    """A state machine that appends each command to `operations`."""

    def __init__(self) -> None:
        self.operations: list[bytes] = []

    def apply(self, index: int, data: bytes) -> int:
        self.operations.append(data)
        return len(self.operations)

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"\n".join(self.operations)])

    def begin_restore(self, index: int) -> Whole:
        return Whole(self._install)

    def _install(self, data: bytes) -> None:
        self.operations = data.split(b"\n") if data else []


class Relay:
    """A TCP proxy that records its traffic in `passed`, and drops new connections while `is_cut`."""

    def __init__(self) -> None:
        self.address = ""
        self.target = ""
        self.passed = bytearray()
        self.is_cut = False
        self._server: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._accepted, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    async def stop(self) -> None:
        assert self._server is not None
        self._server.close()
        self.break_connections()
        await self._server.wait_closed()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def break_connections(self) -> None:
        for writer in self._writers:
            writer.close()

    def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._connected(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, _, port = self.target.rpartition(":")
        self._writers.add(writer)
        try:
            if self.is_cut:
                return
            target_reader, target_writer = await asyncio.open_connection(host, int(port))
            self._writers.add(target_writer)
            try:
                await asyncio.gather(self._pass(reader, target_writer), self._pass(target_reader, writer))
            finally:
                target_writer.close()
                self._writers.discard(target_writer)
        except OSError:
            # Nobody is behind the relay at the moment.
            return
        finally:
            writer.close()
            self._writers.discard(writer)

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(1 << 16):
                self.passed += data
                writer.write(data)
                await writer.drain()
        except OSError, asyncio.IncompleteReadError:
            return
        finally:
            writer.close()


class _NodeIdReader(asyncio.Protocol):
    """Reads the caller's node id from the first line, which replaces its certificate."""

    def __init__(self, streams: PeerStreams) -> None:
        self._streams = streams

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        name, _, rest = data.partition(b"\n")
        stream = self._streams.accept(name.decode())
        self._transport.set_protocol(stream)
        stream.connection_made(self._transport)
        if rest:
            stream.data_received(rest)


async def listen(streams: PeerStreams, port: int = 0) -> asyncio.Server:
    """Starts a server on loopback that passes connections from a `connector` to `streams`."""
    loop = asyncio.get_running_loop()
    return await loop.create_server(lambda: _NodeIdReader(streams), "127.0.0.1", port)


def address_of(server: asyncio.Server) -> str:
    return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


def connector(name: str) -> Connect:
    """Returns a function that connects over plain TCP as the manager `name`."""

    async def connect(_peer: str, address: str, protocol: Callable[[], asyncio.Protocol]) -> None:
        def new_protocol() -> asyncio.Protocol:
            return _NodeIdSender(name, protocol())

        await asyncio.get_running_loop().create_connection(new_protocol, *split_address(address))

    return connect


class _NodeIdSender(asyncio.Protocol):
    """Sends the node id as the first line, then hands the connection to the real protocol."""

    def __init__(self, name: str, protocol: asyncio.Protocol) -> None:
        self._name = name
        self._protocol = protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.WriteTransport, transport).write(self._name.encode() + b"\n")
        transport.set_protocol(self._protocol)
        self._protocol.connection_made(transport)


class RunningManager:
    def __init__(self, name: str, directory: Path, relay: Relay, settings: RaftSettings) -> None:
        self.name = name
        self.directory = directory
        self.relay = relay
        self.member = pb.RaftMember(node_id=name, address=relay.address)
        self.machine = ListMachine()
        self.files = RaftFiles(directory, keys_of(name))
        self.transport = StreamTransport(connector(name), rng=random.Random(name))
        self._settings = settings
        self._server: asyncio.Server | None = None
        self.task: asyncio.Task[None] | None = None

    async def start(self, *, is_first: bool) -> None:
        if is_first:
            bootstrap(self.files, self.member)
        self.node = RaftNode(
            node_id=self.name,
            files=self.files,
            machine=self.machine,
            transport=self.transport,
            settings=self._settings,
            rng=random.Random(self.name),
            address=self.member.address,
        )
        self.transport.attach(self.node)
        self._streams = PeerStreams(self.node.on_message)
        self._server = await listen(self._streams)
        self.relay.target = address_of(self._server)
        self.task = asyncio.create_task(self.node.run())

    async def stop(self) -> None:
        if self.task is not None:
            self.task.cancel()
            await asyncio.gather(self.task, return_exceptions=True)
        if self._server is not None:
            self._server.close()
            self._streams.close()
        await self.transport.close()


class Managers:
    """A Raft group whose managers the test starts, joins, stops and moves."""

    def __init__(self, directory: Path, settings: RaftSettings) -> None:
        self._directory = directory
        self._settings = settings
        self.running: dict[str, RunningManager] = {}
        self.relays: dict[str, Relay] = {}

    async def start(self, name: str, *, is_first: bool = False) -> RunningManager:
        if name not in self.relays:
            self.relays[name] = Relay()
            await self.relays[name].start()
        manager = RunningManager(name, self._directory / name, self.relays[name], self._settings)
        self.running[name] = manager
        await manager.start(is_first=is_first)
        return manager

    async def stop(self, name: str) -> None:
        await self.running.pop(name).stop()

    async def move(self, name: str) -> RunningManager:
        """Restarts a stopped manager at a new address, without notifying the others."""
        await self.relays.pop(name).stop()
        return await self.start(name)

    async def grow(self, *names: str) -> None:
        """Starts these managers and adds them as members. If none runs yet, the first founds the group."""
        for name in names:
            manager = await self.start(name, is_first=not self.running)
            leader = await self.leader()
            if leader is not manager:
                await leader.node.add_member(manager.member)

    async def leader(self, *, other_than: str = "") -> RunningManager:
        """Waits for a leader, and returns the one with the highest term."""

        def leading() -> RunningManager | None:
            found = [m for m in self.running.values() if m.node.is_leader and m.name != other_than]
            return max(found, key=lambda m: m.node.term, default=None)

        await eventually(lambda: leading() is not None)
        found = leading()
        assert found is not None
        return found

    async def agreed(self) -> None:
        """Waits until all running managers have applied the same commands."""
        machines = [m.machine for m in self.running.values()]
        await eventually(lambda: all(m.operations == machines[0].operations for m in machines))

    async def close(self) -> None:
        for name in list(self.running):
            await self.stop(name)
        for relay in self.relays.values():
            await relay.stop()


@asynccontextmanager
async def managers(
    directory: Path, *names: str, settings: RaftSettings = SETTINGS
) -> AsyncIterator[Managers]:
    group = Managers(directory, settings)
    try:
        await group.grow(*names)
        yield group
    finally:
        with contextlib.suppress(asyncio.CancelledError):
            await group.close()


async def eventually(condition: Callable[[], bool]) -> None:
    """Polls until `condition` holds, or raises TimeoutError."""
    async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
        while not condition():  # noqa: ASYNC110 - there is no event for what a test looks at
            await asyncio.sleep(0.02)
