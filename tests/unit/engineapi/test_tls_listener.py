"""Docker's clients over TCP: with certificates, and with connections of which one half is closed."""

import asyncio
import shutil
import ssl
import struct
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import docker
import docker.errors
import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.engineapi import tls_listener
from swarmlet.engineapi.server import EngineAPI
from swarmlet.engineapi.tls_listener import TlsListener, server_context
from tests.builders import a_service
from tests.docker_recorder import DOCKER
from tests.mockengine import MockEngine, Request, mock_engine
from tests.unit.control.fakes import make_fixture
from tests.unit.engineapi.api import FakeNode
from tests.unit.engineapi.logs import ScriptedLogs, a_line
from tests.unit.engineapi.tls_clients import certificates, services_at
from tests.unit.network.servers import eventually, reset


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[MockEngine]:
    with mock_engine(tmp_path / "engine.sock") as engine:
        yield engine


@pytest.fixture
def known(tmp_path: Path) -> Path:
    return certificates(tmp_path, "known")


@pytest.fixture
async def url(engine: MockEngine, known: Path) -> AsyncIterator[str]:
    node = FakeNode(make_fixture(a_service("web")), runtime="docker", engine_url=engine.url)
    api = EngineAPI([], node)
    api.start()
    listener = TlsListener(known, api.connect)
    await listener.start("127.0.0.1", 0)
    yield f"tcp://127.0.0.1:{listener.port}"
    await listener.stop()
    await api.stop()


async def test_only_clients_with_a_certificate_are_served(
    url: str, known: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        # The client's library prefers these to what it is told.
        monkeypatch.delenv(name, raising=False)
    strange = certificates(tmp_path, "strange")

    assert await asyncio.to_thread(services_at, url, known, known) == ["web"]
    for place in (strange, None):
        with pytest.raises((docker.errors.DockerException, OSError)):
            await asyncio.to_thread(services_at, url, place, known)


async def test_private_certificates_without_key_identifiers_are_served(tmp_path: Path) -> None:
    private = certificates(tmp_path, "private", is_strict=False)
    listener = TlsListener(private, EngineAPI([], FakeNode(make_fixture())).connect)
    await listener.start("127.0.0.1", 0)

    _, writer = await connected(f"tcp://127.0.0.1:{listener.port}", private, private)

    assert writer.get_extra_info("peercert")
    writer.close()
    await listener.stop()


async def connected(url: str, client: Path, authority: Path) -> tls_listener.Streams:
    """Opens a connection with the certificate in `client`, and gets a first response over it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(authority / "ca.pem")
    context.load_cert_chain(client / "cert.pem", client / "key.pem")
    streams = await asyncio.open_connection("127.0.0.1", url.rpartition(":")[2], ssl=context)
    await list_secrets(*streams)
    return streams


async def list_secrets(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"GET /secrets HTTP/1.1\r\nHost: docker\r\n\r\n")
    await reader.readuntil(b"[]")


@pytest.mark.parametrize("new_ca", ["another", "none"])
async def test_replacing_the_ca_locks_out_its_clients_and_ends_their_connections(
    url: str, known: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, new_ca: str
) -> None:
    monkeypatch.setattr(tls_listener, "AUTHORITY_CHECK_SECONDS", 0.01)
    old, new = shutil.copytree(known, tmp_path / "old"), certificates(tmp_path, "new")
    reader, writer = await connected(url, old, old)

    shutil.copy(new / "ca.pem", known) if new_ca == "another" else (known / "ca.pem").unlink()

    with pytest.raises((OSError, asyncio.IncompleteReadError)):
        await connected(url, old, old)
    async with asyncio.timeout(5):
        await reader.read()
    writer.close()
    shutil.copytree(new, known, dirs_exist_ok=True)
    (await connected(url, new, new))[1].close()


async def test_clients_are_served_while_the_servers_own_certificate_is_replaced(
    url: str, known: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_listener, "AUTHORITY_CHECK_SECONDS", 0)
    old, new = shutil.copytree(known, tmp_path / "old"), certificates(tmp_path, "new")
    reader, writer = await connected(url, old, old)

    for file, authority in (("key.pem", old), ("cert.pem", new)):
        shutil.copy(new / file, known)
        (await connected(url, old, authority))[1].close()

    await list_secrets(reader, writer)
    writer.close()


def count_input(request: Request) -> None:
    """As `wc -c` in a container: it says so after the end of its input."""
    request.wfile.write(b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")
    text = f"{len(request.rfile.read())}\n".encode()
    request.wfile.write(struct.pack(">BxxxL", 1, len(text)) + text)
    request.close_connection = True


@pytest.mark.skipif(not DOCKER, reason="needs the docker command line")
async def test_a_client_that_half_closes_its_connection_still_gets_the_response(
    url: str, known: Path, engine: MockEngine
) -> None:
    engine.answers |= {
        "GET /containers/box/json": lambda request: request.say(200, {"Id": "box", "State": {}}),
        "POST /containers/box/exec": lambda request: request.say(201, {"Id": "1"}),
        "POST /exec/1/start": count_input,
        "GET /exec/1/json": lambda request: request.say(200, {"ID": "1", "ExitCode": 0, "Running": False}),
    }
    environment = {"DOCKER_HOST": url, "DOCKER_TLS_VERIFY": "1", "DOCKER_CERT_PATH": str(known)}

    done = await asyncio.to_thread(
        subprocess.run,
        [DOCKER, "exec", "-i", "box", "wc", "-c"],
        input=b"x" * 1_000_000,
        capture_output=True,
        env={**environment, "HOME": str(known)},
        timeout=60,
        check=False,
    )

    assert (done.stdout, done.stderr, done.returncode) == (b"1000000\n", b"", 0)


def is_probed(port: int) -> bool:
    """Whether the kernel would notice that the other end of the server's connection has vanished."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    established, keepalive = "01", "02:"
    return any(
        own.endswith(f":{port:04X}") and state == established and timer.startswith(keepalive)
        for _, own, _, state, _, timer, *_ in rows[1:]
    )


async def test_a_broken_client_connection_is_noticed_without_a_new_log_line(known: Path) -> None:
    fixture = make_fixture(a_service("web"))
    fixture.control.log_source = source = ScriptedLogs(pb.ServiceLogsResponse(lines=[a_line("one")]))
    api = EngineAPI([], FakeNode(fixture))
    listener = TlsListener(known, api.connect)
    await listener.start("127.0.0.1", 0)
    context = ssl.create_default_context(cafile=known / "ca.pem")
    context.load_cert_chain(known / "cert.pem", known / "key.pem")
    reader, writer = await asyncio.open_connection("127.0.0.1", listener.port, ssl=context)
    writer.write(b"GET /services/web/logs?stdout=1&follow=1 HTTP/1.1\r\nHost: docker\r\n\r\n")
    await reader.readuntil(b"one\n")
    await eventually(lambda: is_probed(listener.port))

    reset(writer)

    async with asyncio.timeout(5):
        await source.closed.wait()
    await listener.stop()
    await api.stop()


def test_no_port_is_open_without_certificates(tmp_path: Path) -> None:
    with pytest.raises(FailedPrecondition, match=r"there is no .*ca\.pem"):
        server_context(tmp_path)

    for name in ("ca.pem", "cert.pem", "key.pem"):
        (tmp_path / name).write_text("nonsense")
    with pytest.raises(FailedPrecondition, match="cannot be used"):
        server_context(tmp_path)
