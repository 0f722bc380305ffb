"""Who may connect for raft on the port where nodes join, over real TLS on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import cast

import pytest

from swarmlet.api.errors import InvalidArgument
from swarmlet.ca.identity import Identity
from swarmlet.ca.root import join_certificates, split_certificates
from swarmlet.transport.bootstrap import PEER_PROTOCOL, PORT_OFFSET, BootstrapServer, join
from swarmlet.transport.dialer import Dialer, admit
from tests.unit.ca.bootstrapped import CLUSTER, SERVER, TOKEN, Issuer
from tests.unit.ca.builders import CLUSTER_ID, MANAGER, Cluster

TIMEOUT_SECONDS = 20.0
OTHERS = Cluster()


class Echo(asyncio.Protocol):
    """What is behind the door: it greets, and says everything back."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.WriteTransport, transport)
        self._transport.write(b"hello")

    def data_received(self, data: bytes) -> None:
        self._transport.write(data)


class Ear(asyncio.Protocol):
    def __init__(self) -> None:
        self.heard = b""
        self.news = asyncio.Event()
        self.ended = asyncio.Event()
        self.transport: asyncio.WriteTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.WriteTransport, transport)

    def data_received(self, data: bytes) -> None:
        self.heard += data
        self.news.set()

    def connection_lost(self, _error: Exception | None) -> None:
        self.ended.set()
        self.news.set()


@contextlib.asynccontextmanager
async def door(
    *,
    identity_source: Callable[[], Identity] = lambda: SERVER,
    is_removed: Callable[[str], bool] = lambda _: False,
) -> AsyncIterator[tuple[str, list[str]]]:
    """A manager's joining port; gives its cluster address, and who got in."""
    let_in: list[str] = []

    def admit_peer(transport: asyncio.BaseTransport) -> asyncio.Protocol:
        caller = admit(transport, cluster_id=CLUSTER_ID, is_removed=lambda peer: is_removed(peer.node_id))
        let_in.append(caller.node_id)
        return Echo()

    server = BootstrapServer(identity_source, Issuer(), admit={PEER_PROTOCOL: admit_peer})
    port = await server.start("127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{port - PORT_OFFSET}", let_in
    finally:
        await server.stop()


async def heard_by(identity: Identity, address: str, target: str = "m1") -> bytes:
    """What the door says to a manager that calls; empty when it hangs up."""
    ear = Ear()
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            try:
                await Dialer(lambda: identity)(target, address, lambda: ear)
            except ConnectionError:
                return b""
            await ear.news.wait()
        return ear.heard
    finally:
        if ear.transport is not None:
            ear.transport.abort()


async def test_a_manager_is_let_in_by_the_name_in_its_certificate() -> None:
    async with door() as (address, let_in):
        assert await heard_by(CLUSTER.manager("m2"), address) == b"hello"

    assert let_in == ["m2"]


@pytest.mark.parametrize(
    "caller",
    [
        pytest.param(CLUSTER.worker("w1"), id="a worker"),
        pytest.param(CLUSTER.identity("m2", MANAGER, cluster_id="anothercluster"), id="of another swarm"),
        pytest.param(CLUSTER.manager("removed"), id="a removed manager"),
    ],
)
async def test_a_caller_that_is_not_a_manager_of_this_swarm_is_refused(caller: Identity) -> None:
    async with door(is_removed={"removed"}.__contains__) as (address, let_in):
        assert await heard_by(caller, address) == b""

    assert let_in == []


@pytest.mark.parametrize(
    "caller",
    [
        pytest.param(OTHERS.manager("m2"), id="another root"),
        pytest.param(CLUSTER.expired_manager("m2"), id="expired"),
    ],
)
async def test_an_invalid_certificate_is_refused_in_the_handshake(caller: Identity) -> None:
    ear = Ear()
    async with door() as (address, let_in):
        port = int(address.rpartition(":")[2]) + PORT_OFFSET
        with contextlib.suppress(OSError):
            await asyncio.get_running_loop().create_connection(
                lambda: ear, "127.0.0.1", port, ssl=_context(caller), server_hostname="m1"
            )
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await ear.ended.wait()

    assert (let_in, ear.heard) == ([], b"")


async def test_a_raft_connection_without_a_client_certificate_is_refused() -> None:
    ear = Ear()
    async with door() as (address, let_in):
        port = int(address.rpartition(":")[2]) + PORT_OFFSET
        with contextlib.suppress(OSError):
            await asyncio.get_running_loop().create_connection(
                lambda: ear, "127.0.0.1", port, ssl=_context(None), server_hostname="m1"
            )
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await ear.ended.wait()

    assert (let_in, ear.heard) == ([], b"")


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
    async with door() as (address, let_in):
        with pytest.raises(ssl.SSLCertVerificationError):
            await heard_by(CLUSTER.manager("m2"), address, target="m3")

    assert let_in == []


async def test_the_dialer_refuses_a_server_of_another_root() -> None:
    async with door(identity_source=lambda: OTHERS.manager("m1")) as (address, let_in):
        with pytest.raises(ssl.SSLCertVerificationError):
            await heard_by(CLUSTER.manager("m2"), address)

    assert let_in == []


async def test_nodes_join_on_the_same_port_without_a_certificate() -> None:
    async with door() as (address, let_in):
        identity, _ = await join(address, TOKEN)

    assert identity.node_id == "n9"
    assert let_in == []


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
    async with door(identity_source=lambda: shown["server"]) as (address, let_in):
        for shown["server"], shown["caller"] in stages:
            ear = Ear()
            await dialer("m1", address, lambda ear=ear: ear)  # type: ignore[misc]
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await ear.news.wait()
            assert ear.heard == b"hello"
            assert ear.transport is not None
            ear.transport.abort()

    assert let_in == ["m2"] * len(stages)


async def test_a_malformed_address_is_an_invalid_argument() -> None:
    with pytest.raises(InvalidArgument):
        await Dialer(partial(CLUSTER.manager, "m2"))("m1", "not an address", Ear)
