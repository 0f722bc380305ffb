"""Who may connect for raft on the port where nodes join, over real TLS on loopback."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import cast
from unittest.mock import AsyncMock

import pytest
import uvloop

from swarmlet.api.errors import InvalidArgument
from swarmlet.ca.identity import Identity
from swarmlet.ca.root import join_certificates, split_certificates
from swarmlet.transport.addresses import PORT_OFFSET
from swarmlet.transport.bootstrap import PEER_PROTOCOL, BootstrapServer, join
from swarmlet.transport.dialer import Dialer, admit
from tests.unit.ca.bootstrapped import CLUSTER, SERVER, TOKEN, Issuer
from tests.unit.ca.builders import CLUSTER_ID, MANAGER, Cluster

TIMEOUT_SECONDS = 20.0
OTHERS = Cluster()


class Echo(asyncio.Protocol):
    """The server's protocol for admitted peers: sends a greeting, then echoes."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.WriteTransport, transport)
        self._transport.write(b"hello")

    def data_received(self, data: bytes) -> None:
        self._transport.write(data)


class Recorder(asyncio.Protocol):
    def __init__(self) -> None:
        self.received = b""
        self.changed = asyncio.Event()
        self.ended = asyncio.Event()
        self.transport: asyncio.WriteTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.WriteTransport, transport)

    def data_received(self, data: bytes) -> None:
        self.received += data
        self.changed.set()

    def connection_lost(self, _error: Exception | None) -> None:
        self.ended.set()
        self.changed.set()


@contextlib.asynccontextmanager
async def bootstrap_server(
    *,
    identity_source: Callable[[], Identity] = lambda: SERVER,
    is_removed: Callable[[str], bool] = lambda _: False,
) -> AsyncIterator[tuple[str, list[str]]]:
    """Runs a manager's bootstrap server. Yields its cluster address and the ids of admitted nodes."""
    admitted: list[str] = []

    def admit_peer(transport: asyncio.BaseTransport) -> asyncio.Protocol:
        caller = admit(transport, cluster_id=CLUSTER_ID, is_removed=lambda peer: is_removed(peer.node_id))
        admitted.append(caller.node_id)
        return Echo()

    server = BootstrapServer(identity_source, Issuer(), admit={PEER_PROTOCOL: admit_peer})
    port = await server.start("127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{port - PORT_OFFSET}", admitted
    finally:
        await server.stop()


async def greeting_for(identity: Identity, address: str, target: str = "m1") -> bytes:
    """Dials as `identity`, and returns the server's greeting, or b"" if the server disconnects."""
    recorder = Recorder()
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            try:
                await Dialer(lambda: identity)(target, address, lambda: recorder)
            except ConnectionError:
                return b""
            await recorder.changed.wait()
        return recorder.received
    finally:
        if recorder.transport is not None:
            recorder.transport.abort()


async def test_a_manager_is_accepted_by_the_name_in_its_certificate() -> None:
    async with bootstrap_server() as (address, admitted):
        assert await greeting_for(CLUSTER.manager("m2"), address) == b"hello"

    assert admitted == ["m2"]


@pytest.mark.parametrize(
    "caller",
    [
        pytest.param(CLUSTER.worker("w1"), id="a worker"),
        pytest.param(CLUSTER.identity("m2", MANAGER, cluster_id="anothercluster"), id="of another swarm"),
        pytest.param(CLUSTER.manager("removed"), id="a removed manager"),
    ],
)
async def test_a_caller_that_is_not_a_manager_of_this_swarm_is_refused(caller: Identity) -> None:
    async with bootstrap_server(is_removed={"removed"}.__contains__) as (address, admitted):
        assert await greeting_for(caller, address) == b""

    assert admitted == []


@pytest.mark.parametrize(
    "caller",
    [
        pytest.param(OTHERS.manager("m2"), id="another root"),
        pytest.param(CLUSTER.expired_manager("m2"), id="expired"),
    ],
)
async def test_an_invalid_certificate_is_refused_in_the_handshake(caller: Identity) -> None:
    recorder = Recorder()
    async with bootstrap_server() as (address, admitted):
        port = int(address.rpartition(":")[2]) + PORT_OFFSET
        with contextlib.suppress(OSError):
            await asyncio.get_running_loop().create_connection(
                lambda: recorder, "127.0.0.1", port, ssl=_context(caller), server_hostname="m1"
            )
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await recorder.ended.wait()

    assert (admitted, recorder.received) == ([], b"")


async def test_a_raft_connection_without_a_client_certificate_is_refused() -> None:
    recorder = Recorder()
    async with bootstrap_server() as (address, admitted):
        port = int(address.rpartition(":")[2]) + PORT_OFFSET
        with contextlib.suppress(OSError):
            await asyncio.get_running_loop().create_connection(
                lambda: recorder, "127.0.0.1", port, ssl=_context(None), server_hostname="m1"
            )
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await recorder.ended.wait()

    assert (admitted, recorder.received) == ([], b"")


def _context(identity: Identity | None) -> ssl.SSLContext:
    """Of a caller that trusts whom it calls, whatever it shows itself."""
    from swarmlet.transport.tls import _load_identity

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=CLUSTER.root.certificate_pem.decode())
    context.set_alpn_protocols([PEER_PROTOCOL])
    if identity is not None:
        _load_identity(context, identity)
    return context


async def test_the_dialer_refuses_a_server_with_another_node_id() -> None:
    async with bootstrap_server() as (address, admitted):
        with pytest.raises(ssl.SSLCertVerificationError):
            await greeting_for(CLUSTER.manager("m2"), address, target="m3")

    assert admitted == []


async def test_the_dialer_refuses_a_server_of_another_root() -> None:
    async with bootstrap_server(identity_source=lambda: OTHERS.manager("m1")) as (address, admitted):
        with pytest.raises(ssl.SSLCertVerificationError):
            await greeting_for(CLUSTER.manager("m2"), address)

    assert admitted == []


async def test_nodes_join_on_the_same_port_without_a_certificate() -> None:
    async with bootstrap_server() as (address, admitted):
        identity, _ = await join(address, TOKEN)

    assert identity.node_id == "n9"
    assert admitted == []


async def test_managers_connect_during_and_after_a_root_rotation() -> None:
    both = join_certificates(
        [*split_certificates(CLUSTER.root.certificate_pem), *split_certificates(OTHERS.root.certificate_pem)]
    )
    stages = [
        (SERVER, CLUSTER.manager("m2")),
        (SERVER.with_roots(both), CLUSTER.manager("m2").with_roots(both)),
        (SERVER.with_roots(both), OTHERS.manager("m2").with_roots(both)),
        (OTHERS.manager("m1"), OTHERS.manager("m2")),
    ]
    shown = {"server": SERVER, "caller": SERVER}
    dialer = Dialer(lambda: shown["caller"])
    async with bootstrap_server(identity_source=lambda: shown["server"]) as (address, admitted):
        for shown["server"], shown["caller"] in stages:
            recorder = Recorder()
            await dialer("m1", address, lambda recorder=recorder: recorder)  # type: ignore[misc]
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await recorder.changed.wait()
            assert recorder.received == b"hello"
            assert recorder.transport is not None
            recorder.transport.abort()

    assert admitted == ["m2"] * len(stages)


async def test_a_malformed_address_is_an_invalid_argument() -> None:
    with pytest.raises(InvalidArgument):
        await Dialer(partial(CLUSTER.manager, "m2"))("m1", "not an address", Recorder)


def test_a_socket_that_is_reset_before_the_handshake_is_closed_only_once(monkeypatch):
    # A killed manager resets the connections that it has not accepted yet.
    with socket.create_server(("127.0.0.1", 0)) as server:
        sock = socket.create_connection(server.getsockname())
    monkeypatch.setattr("swarmlet.transport.dialer.first_connected", AsyncMock(return_value=sock))

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner, pytest.raises(ConnectionError):
        runner.run(Dialer(lambda: SERVER)("peer", "127.0.0.1:2377", asyncio.Protocol))

    # Otherwise the garbage collector would close whichever file has that number by then.
    assert sock.detach() == -1
