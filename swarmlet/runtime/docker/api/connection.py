"""The event loop's client of a Docker Engine: API versions, long-lived streams, and errors for the user.

Called by the docker runtime for events, logs and attachments, by the API for Docker's clients for what it
passes through, and earlier by code that checks whether this host has an engine. All other requests go
through the `docker` package: see `api.engine`.
"""

import asyncio
import grp
import json
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

import aiohttp
from yarl import URL

from swarmlet.api.errors import FailedPrecondition, Unavailable, innermost
from swarmlet.runtime.engine_address import socket_path

type Version = tuple[int, int]

API_VERSION_MIN: Final[Version] = (1, 41)
"""The oldest version with all that this code needs: Docker Engine 20.10."""
API_VERSION_MAX: Final[Version] = (1, 51)
"""The newest version that this code supports; newer engines still support it, unless they say otherwise."""
REQUEST_TIMEOUT_SECONDS: Final = 20.0
"""The timeout for querying the version: an engine that has just started is slow."""
CONNECT_TIMEOUT_SECONDS: Final = 5.0
HEADER_BYTES_MAX: Final = 64 * 1024
_REFUSAL_LENGTH_MAX = 300


class ApiVersions(NamedTuple):
    oldest: Version
    newest: Version


class EngineUnavailable(Unavailable):
    """The engine does not answer. The request may or may not have been carried out."""


class EngineUnusable(EngineUnavailable):
    """The engine is there, but cannot be used until someone changes its setup or the daemon's."""


class EngineClosed(EngineUnavailable):
    """The daemon has closed its connection, so no retry can work."""


class EngineRefused(FailedPrecondition):
    """The engine answered with an error; the text is its own."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def origin_of(url: str) -> str:
    """Returns the base URL for requests to the engine. Raises EngineUnusable for an invalid address."""
    scheme, _, address = url.partition("://")
    if scheme == "unix":
        return "http://docker"
    try:
        server = URL(f"{scheme.replace('tcp', 'http')}://{address}").origin()
    except ValueError:
        server = URL()
    if server.scheme not in ("http", "https") or (scheme == "tcp" and server.explicit_port is None):
        raise EngineUnusable(f"invalid engine address {url}: expected unix:///PATH or tcp://HOST:PORT")
    return str(server)


class Connection:
    """Opens a new connection for each request. Methods raise EngineUnavailable.

    So the engine cannot close an idle connection just when a request uses it, and it notices when a request
    is abandoned.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        self._origin = origin_of(url)
        self._path = socket_path(url)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(force_close=True, limit=0)
            if self._path is None
            else aiohttp.UnixConnector(str(self._path), force_close=True, limit=0),
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=("User-Agent", "Accept", "Accept-Encoding", "Content-Type"),
            max_line_size=HEADER_BYTES_MAX,
            max_field_size=HEADER_BYTES_MAX,
        )

    @asynccontextmanager
    async def request(
        self,
        method: str,
        target: str,
        *,
        headers: Iterable[tuple[str, str]] = (),
        data: Any = None,
        seconds_max: float | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Sends a request and yields the response, whatever its status. `seconds_max` limits its duration."""
        timeout = aiohttp.ClientTimeout(
            total=seconds_max, sock_connect=seconds_max or CONNECT_TIMEOUT_SECONDS
        )
        url = URL(self._origin + target, encoded=True)
        try:
            response = await self._session.request(
                method, url, headers=list(headers), data=data, timeout=timeout, allow_redirects=False
            )
        except (aiohttp.ClientError, OSError) as error:
            raise unavailable(self.url, error, seconds_max or CONNECT_TIMEOUT_SECONDS) from error
        async with response:
            yield response

    async def upgrade(
        self, method: str, target: str, headers: Iterable[tuple[str, str]], body: bytes
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Sends a request after which the connection stops being HTTP. The caller reads the response.

        An HTTP client cannot do it: it reads beyond the response's header and loses those bytes.
        """
        loop = asyncio.get_running_loop()
        reader = _DrainingReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        server = URL(self._origin)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                transport, _ = await (
                    loop.create_connection(lambda: protocol, server.host or "", server.port or 0)
                    if self._path is None
                    else loop.create_unix_connection(lambda: protocol, str(self._path))
                )
        except OSError as error:
            raise unavailable(self.url, error, CONNECT_TIMEOUT_SECONDS) from error
        lines = [
            f"{method} {target} HTTP/1.1",
            "Host: docker",
            *(f"{name}: {value}" for name, value in headers),
        ]
        if method != "GET":
            lines.append(f"Content-Length: {len(body)}")
        transport.write("\r\n".join([*lines, "\r\n"]).encode("utf-8", "surrogateescape") + body)
        return reader, asyncio.StreamWriter(transport, protocol, reader, loop)

    async def close(self) -> None:
        await self._session.close()


class _DrainingReader(asyncio.StreamReader):
    """A stream reader that keeps its buffered data when the connection ends with an error.

    That happens when the engine closes the connection without having read all input.
    """

    def set_exception(self, exc: Exception) -> None:
        """Treats a connection error as the end of the stream, so that buffered data stays readable."""
        self.feed_eof()


def message_of(body: bytes) -> str:
    """The message in the engine's JSON for an error, or the whole text if it is not such JSON."""
    try:
        return str(json.loads(body)["message"])
    except ValueError, KeyError, TypeError:
        return body.decode(errors="replace").strip()


async def documents(response: aiohttp.ClientResponse) -> AsyncIterator[dict[str, Any]]:
    """Yields the objects of a stream of JSON lines, which may have any length."""
    unfinished = b""
    async for chunk in response.content.iter_any():
        *lines, unfinished = (unfinished + chunk).split(b"\n")
        for line in filter(bytes.strip, lines):
            yield json.loads(line)


async def agreed_version(url: str) -> Version:
    """The API version to use with the engine. Raises EngineUnavailable, or EngineUnusable with advice."""
    oldest, newest = await supported_versions(url)
    if newest < API_VERSION_MIN:
        raise EngineUnusable(
            f"the Docker Engine at {url} speaks API {written(newest)}; {written(API_VERSION_MIN)} or newer "
            "is required: install Docker Engine 20.10 or newer"
        )
    return min(newest, max(oldest, API_VERSION_MAX))


async def supported_versions(url: str) -> ApiVersions:
    """The API versions that the engine supports. Raises EngineUnavailable."""
    connection = Connection(url)
    try:
        # Without a version in the path, since any may be refused.
        async with connection.request("GET", "/version", seconds_max=REQUEST_TIMEOUT_SECONDS) as response:
            text = await response.text(errors="replace")
    except (aiohttp.ClientError, OSError) as error:
        raise unavailable(url, error, REQUEST_TIMEOUT_SECONDS) from error
    finally:
        await connection.close()
    if response.status != 200:
        message = " ".join((text or response.reason or "").split())[:_REFUSAL_LENGTH_MAX]
        raise EngineUnavailable(f"the Docker Engine at {url} answers with an error: {message}")
    if response.headers.get("Server", "").startswith("Swarmlet/"):
        raise EngineUnusable(
            f"the server at {url} is a swarmlet daemon, not a Docker Engine; unset DOCKER_HOST, "
            "or name the engine's address with --docker-host"
        )
    try:
        reported: dict[str, Any] = json.loads(text)
        oldest = reported.get("MinAPIVersion") or written(API_VERSION_MIN)
        return ApiVersions(_parse_version(oldest), _parse_version(reported["ApiVersion"]))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise EngineUnusable(
            f"the server at {url} is not a Docker Engine; name its address with --docker-host"
        ) from error


def unavailable(url: str, error: Exception, waited_seconds: float) -> EngineUnavailable:
    """Builds the user-facing error for a request that the engine did not answer."""
    causes = list(_causes(error))
    if any(isinstance(cause, PermissionError) for cause in causes):
        return EngineUnusable(
            f"the Docker Engine at {url} refuses this user: permission denied on its socket; "
            + _permission_advice(url)
        )
    if any(isinstance(cause, TimeoutError) for cause in causes):
        return EngineUnavailable(f"the Docker Engine at {url} did not answer within {waited_seconds:.0f} s")
    return EngineUnavailable(
        f"Cannot connect to the Docker daemon at {url}. Is the docker daemon running? ({innermost(error)})"
    )


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def _permission_advice(url: str) -> str:
    """Returns advice on how the daemon can get access to the engine's socket."""
    path = socket_path(url)
    try:
        group = grp.getgrgid(path.stat().st_gid).gr_name if path is not None else ""
    except OSError, KeyError:
        group = ""
    if group in ("", "root"):
        return "run the swarmlet daemon as root"
    return f"run the swarmlet daemon as root, or add its user to the group {group} and start it again"


def _parse_version(version: str) -> Version:
    major, minor = version.split(".")
    return int(major), int(minor)


def written(version: Version) -> str:
    """Formats an API version, such as "1.41"."""
    return "{}.{}".format(*version)
