"""Where the dashboard is served, with which certificate, and the links to it."""

import asyncio
import hashlib
import socket
import ssl
from datetime import UTC, datetime

import aiohttp
import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.ca.root import RootCA
from swarmlet.dashboard import server
from swarmlet.dashboard.server import Certificate, Dashboard
from tests.builders import a_cluster
from tests.freeport import free_port
from tests.unit.control.fakes import make_fixture
from tests.unit.engineapi.api import FakeNode


@pytest.fixture
def port(monkeypatch) -> int:
    """A free one, in the place of the usual."""
    number = free_port()
    monkeypatch.setattr(server, "DEFAULT_ADDRESS", f"127.0.0.1:{number}")
    return number


async def test_the_dashboard_listens_only_once_requested_and_then_on_loopback(port: int) -> None:
    dashboard = Dashboard(FakeNode(make_fixture(a_cluster())))
    await dashboard.start()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))

    first, second = [await dashboard.open(pb.OpenDashboardRequest()) for _ in range(2)]

    assert first.url.startswith(f"http://127.0.0.1:{port}/login#")
    assert first.url != second.url
    async with aiohttp.ClientSession() as session, session.get(first.url) as response:
        assert response.status == 200
    await dashboard.stop()


async def test_a_taken_default_port_is_replaced_but_a_taken_explicit_port_is_an_error(port: int) -> None:
    with socket.create_server(("127.0.0.1", port)):
        dashboard = Dashboard(FakeNode(make_fixture()))
        response = await dashboard.open(pb.OpenDashboardRequest())
        assert f":{port}/" not in response.url
        await dashboard.stop()

        with pytest.raises(FailedPrecondition, match="Address already in use; choose another address with"):
            await Dashboard(FakeNode(make_fixture()), address=f"127.0.0.1:{port}").start()


async def test_two_daemons_that_start_dashboards_concurrently_get_different_ports(port: int) -> None:
    dashboards = [Dashboard(FakeNode(make_fixture())) for _ in range(2)]

    responses = await asyncio.gather(*(each.open(pb.OpenDashboardRequest()) for each in dashboards))

    assert len({response.url.partition("/login")[0] for response in responses}) == 2
    for each in dashboards:
        await each.stop()


async def test_the_dashboards_certificate_is_signed_by_the_swarms_ca(port: int) -> None:
    root = RootCA.create(datetime.now(UTC))
    certificate = Certificate(*root.sign_pages(["localhost", "127.0.0.1"], datetime.now(UTC)))
    dashboard = Dashboard(
        FakeNode(make_fixture()),
        address=f"127.0.0.1:{port}",
        certificate=lambda: asyncio.sleep(0, certificate),
        is_always_certified=True,
    )
    await dashboard.start()
    response = await dashboard.open(pb.OpenDashboardRequest())
    trusted = ssl.create_default_context(cadata=root.certificate_pem.decode())

    async with aiohttp.ClientSession() as session:
        for host in ("localhost", "127.0.0.1"):
            async with session.get(f"https://{host}:{port}/", ssl=trusted) as page:
                assert page.status == 200

    assert response.url.startswith("https://")
    shown = await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", port))
    assert (
        response.fingerprint.replace(":", "").lower()
        == hashlib.sha256(ssl.PEM_cert_to_DER_cert(shown)).hexdigest()
    )
    await dashboard.stop()


def test_the_fingerprint_covers_only_the_certificate_and_not_the_rest_of_its_file() -> None:
    root = RootCA.create(datetime.now(UTC))
    chain, key = root.sign_pages(["localhost"], datetime.now(UTC))
    alone = Certificate(chain, key).fingerprint
    # As OpenSSL writes it, and with the key in the same file.
    whole = key + "Bag Attributes\n    friendlyName: Büro\n".encode() + chain

    assert Certificate(whole, whole).fingerprint == alone


async def test_invalid_addresses_are_refused_with_a_readable_message() -> None:
    node = FakeNode(make_fixture())
    for address in ("here", "127.0.0.1", "127.0.0.1:0", ":"):
        with pytest.raises(InvalidArgument, match="expected HOST:PORT such as"):
            await Dashboard(node, address=address).start()
    with pytest.raises(FailedPrecondition, match="started with --dashboard-addr none"):
        await Dashboard(node, address="none").open(pb.OpenDashboardRequest())


async def test_an_invalid_certificate_is_refused(port: int) -> None:
    nonsense = Certificate(b"nonsense", b"nonsense")
    dashboard = Dashboard(
        FakeNode(make_fixture()),
        address=f"127.0.0.1:{port}",
        certificate=lambda: asyncio.sleep(0, nonsense),
        is_always_certified=True,
    )
    with pytest.raises(FailedPrecondition, match="certificate cannot be used"):
        await dashboard.start()
    await dashboard.stop()


async def test_a_renewed_certificate_with_a_mismatched_key_leaves_the_old_one_in_use(
    port: int, monkeypatch
) -> None:
    monkeypatch.setattr(server, "_RENEW_SECONDS", 0.01)
    root, has_tried = RootCA.create(datetime.now(UTC)), asyncio.Event()
    (chain, key), (renewed, _) = [root.sign_pages(["localhost"], datetime.now(UTC)) for _ in range(2)]
    requested = 0

    async def current() -> Certificate:
        nonlocal requested
        requested += 1
        if requested > 2:
            has_tried.set()
        return Certificate(chain if requested == 1 else renewed, key)

    dashboard = Dashboard(
        FakeNode(make_fixture()), address=f"127.0.0.1:{port}", certificate=current, is_always_certified=True
    )
    await dashboard.start()
    await has_tried.wait()

    shown = await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", port))

    assert chain.decode().startswith(shown)
    await dashboard.stop()
