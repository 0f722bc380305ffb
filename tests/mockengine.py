"""A mock of the Docker Engine API on a Unix socket, whose responses each test configures."""

import contextlib
import json
import re
import socketserver
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any
from urllib.parse import unquote

type Answer = Callable[["Request"], None]
_VERSION = re.compile(r"/v(\d+)\.(\d+)(/.*)")


class Request(BaseHTTPRequestHandler):
    """One request. `route` is its path without version and query."""

    protocol_version = "HTTP/1.1"
    server: _Server
    route = ""

    def say(self, status: int, body: Any) -> None:
        """Answers with JSON, or with bytes as they are."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        if not isinstance(body, bytes):
            self.send_header("Content-Type", "application/json")
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(data)

    def stream(self, data: bytes, *, is_whole: bool = True) -> None:
        """Sends a chunked response. Without `is_whole`, the connection closes in the middle of it."""
        self.send_response(200)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        self.wfile.write(b"%x\r\n%s" % (len(data) + (not is_whole), data))
        if is_whole:
            self.wfile.write(b"\r\n0\r\n\r\n")
        else:
            self.close_connection = True

    def refuse(self, status: int, words: str) -> None:
        self.say(status, {"message": words})

    def hang(self) -> None:
        """Blocks until the mock engine is closed."""
        self.server.engine.closing.wait()
        self.close_connection = True

    def _answer(self) -> None:
        engine = self.server.engine
        # http.server misses "close" if the header has several values.
        self.close_connection |= "close" in self.headers.get("Connection", "").lower()
        self.body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        path = unquote(self.path.partition("?")[0])
        versioned = _VERSION.fullmatch(path)
        self.route = versioned[3] if versioned else path
        engine.asked.append(f"{self.command} {self.path}")
        if versioned:
            version = (int(versioned[1]), int(versioned[2]))
            if not engine.oldest <= version <= engine.newest:
                self.refuse(400, engine.version_error(version))
                return
        response = engine.answers.get(f"{self.command} {self.route}")
        if response is None:
            self.refuse(404, "page not found")
        else:
            response(self)

    do_GET = do_POST = do_PUT = do_DELETE = do_HEAD = _answer  # noqa: N815

    def log_message(self, format: str, *args: Any) -> None: ...


class _Server(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    daemon_threads = True
    request_queue_size = 64

    def __init__(self, path: Path, engine: MockEngine) -> None:
        self.engine = engine
        super().__init__(str(path), Request)

    def get_request(self) -> tuple[Any, Any]:
        connection, _ = super().get_request()
        return connection, ("engine", 0)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignores errors, since clients may disconnect at any time."""


class MockEngine:
    """Speaks the API versions from `oldest` to `newest`. `answers` are by "METHOD /route"."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.url = f"unix://{path}"
        self.oldest, self.newest = (1, 24), (1, 41)
        self.asked: list[str] = []
        self.closing = threading.Event()
        self.answers: dict[str, Answer] = {
            "GET /version": lambda r: r.say(200, self._versions()),
            "GET /_ping": lambda r: r.say(200, b"OK"),
            "GET /info": lambda r: r.say(200, self.info),
            "GET /plugins": lambda r: r.say(200, []),
            "GET /events": self._events,
            "GET /containers/json": lambda r: r.say(200, []),
            "GET /networks": lambda r: r.say(200, []),
        }
        self.info: dict[str, Any] = {
            "ServerVersion": "20.10.24",
            "Architecture": "x86_64",
            "OSType": "linux",
            "NCPU": 2,
            "MemTotal": 1 << 30,
            "Plugins": {"Volume": ["local"], "Network": ["bridge", "overlay"], "Log": ["json-file"]},
        }

    def version_error(self, version: tuple[int, int]) -> str:
        """Returns Docker's error message for an unsupported API version."""
        client, oldest, newest = (
            ".".join(map(str, numbers)) for numbers in (version, self.oldest, self.newest)
        )
        if version < self.oldest:
            return f"client version {client} is too old. Minimum supported API version is {oldest}"
        return f"client version {client} is too new. Maximum supported API version is {newest}"

    def _versions(self) -> dict[str, str]:
        return {
            "ApiVersion": ".".join(map(str, self.newest)),
            "MinAPIVersion": ".".join(map(str, self.oldest)),
        }

    def _events(self, request: Request) -> None:
        """A stream on which nothing happens."""
        request.send_response(200)
        request.send_header("Transfer-Encoding", "chunked")
        request.end_headers()
        request.wfile.flush()
        request.hang()


@contextlib.contextmanager
def mock_engine(path: Path) -> Iterator[MockEngine]:
    """Serves a mock engine on the Unix socket at `path`, which must be short."""
    engine = MockEngine(path)
    server = _Server(path, engine)
    thread = threading.Thread(target=server.serve_forever, args=(0.05,))
    thread.start()
    try:
        yield engine
    finally:
        engine.closing.set()
        server.shutdown()
        thread.join()
        server.server_close()
        path.unlink(missing_ok=True)
