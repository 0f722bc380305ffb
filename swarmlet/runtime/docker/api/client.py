"""The `docker` package's client, with requests that another thread can abort, and with our errors.

Blocking: the runtime calls it in threads (see `api.engine`), the lab directly.
"""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import requests
import urllib3
from docker import APIClient
from docker.errors import APIError, DockerException, StreamParseError
from docker.transport.unixconn import UnixHTTPConnection
from requests.adapters import HTTPAdapter

from swarmlet.runtime.docker.api.connection import EngineRefused, Version, origin_of, unavailable, written
from swarmlet.runtime.engine_address import socket_path


class Client(APIClient):
    """An engine client used for one operation only, so that no idle connection is closed during reuse."""

    def __init__(self, url: str, version: Version | None, timeout_seconds: float) -> None:
        """Sets up a client for the API version (None: the engine's newest), with an idle timeout."""
        # Not APIClient's constructor, which reads ~/.docker/config.json: it would fail for an entry that
        # it does not understand, and give tasks root's own headers, proxies and credentials.
        requests.Session.__init__(self)
        self.trust_env = False
        self._general_configs: dict[str, Any] = {}
        self._engine_url = url
        self._adapter = _Adapter(url, timeout_seconds)
        self.base_url = origin_of(url)
        self.timeout = timeout_seconds  # type: ignore[assignment]
        self.mount(self.base_url, self._adapter)
        self._version = written(version) if version else ""

    @contextmanager
    def operation(self) -> Iterator[APIClient]:
        """Yields the client, translates its errors to EngineUnavailable or EngineRefused, and closes it."""
        try:
            self._version = self._version or self.version(api_version=False)["ApiVersion"]
            yield self
        except APIError as error:
            raise EngineRefused(error.status_code or 500, error.explanation or str(error)) from None
        except (OSError, ValueError, StreamParseError, urllib3.exceptions.HTTPError) as error:
            raise unavailable(self._engine_url, error, self.timeout) from error
        except DockerException as error:
            raise EngineRefused(400, str(error)) from None
        finally:
            self.abort()
            self.close()

    def abort(self) -> None:
        """Ends the operation from any thread. The engine notices, and abandons a pull, for example."""
        self._adapter.abort()


def pull_image(
    client: APIClient, image: str, auth_config: dict[str, Any], progressed: Callable[[], None] = lambda: None
) -> None:
    """Pulls the image, calling `progressed` on progress. Raises EngineRefused with the registry's error."""
    by_layer: dict[str | None, object] = {}
    for message in client.pull(image, auth_config=auth_config, stream=True, decode=True):
        raise_for_message(message)
        # Some engines repeat themselves while a download stalls.
        if by_layer.get(message.get("id")) != message:
            by_layer[message.get("id")] = message
            progressed()


def raise_for_message(message: dict[str, Any]) -> None:
    """Raises EngineRefused if a progress message has an error.

    The engine responds with 200 before it works on an image: later errors are in its progress messages.
    """
    if reason := (message.get("errorDetail") or {}).get("message") or message.get("error"):
        raise EngineRefused(200, reason)


class _Adapter(HTTPAdapter):
    """Keeps a handle on each socket, since only a shutdown wakes a thread that waits for a response."""

    def __init__(self, url: str, timeout_seconds: float) -> None:
        super().__init__()
        self._path = socket_path(url)
        self._timeout_seconds = timeout_seconds
        self._lock = threading.Lock()
        self._sockets: list[socket.socket] = []
        self._connections: list[Any] = []
        self._is_aborted = False

    def send(self, request: requests.PreparedRequest, *args: Any, **options: Any) -> requests.Response:
        # The package would wait forever for a pull that has stalled.
        options["timeout"] = options.get("timeout") or self._timeout_seconds
        return super().send(request, *args, **options)

    def get_connection_with_tls_context(self, *args: Any, **options: Any) -> Any:
        """Returns a connection pool whose connections are opened by `_connect`."""
        pool: Any = super().get_connection_with_tls_context(*args, **options)
        # urllib3 closes a pool's connections when nothing refers to it, so the function must not.
        make = type(pool).ConnectionCls
        pool.ConnectionCls = lambda **settings: self._connect(make(**settings))
        return pool

    def _connect(self, connection: Any) -> Any:
        """Connects to the engine, and registers the socket so that `abort` can shut it down."""
        if self._path is not None:
            connection = UnixHTTPConnection("", str(self._path))
        connection.timeout = self._timeout_seconds
        connection.connect()
        with self._lock:
            if self._is_aborted:
                connection.close()
                raise ConnectionAbortedError
            self._connections.append(connection)
            # A duplicate, whose number cannot be another socket's by the time of the shutdown.
            self._sockets.append(socket.socket(fileno=socket.dup(connection.sock.fileno())))
        return connection

    def close(self) -> None:
        super().close()
        # A response, or an error with its traceback, may keep a pool for long.
        while self._connections:
            self._connections.pop().close()

    def abort(self) -> None:
        with self._lock:
            self._is_aborted = True
            while self._sockets:
                with self._sockets.pop() as handle, suppress(OSError):
                    handle.shutdown(socket.SHUT_RDWR)
