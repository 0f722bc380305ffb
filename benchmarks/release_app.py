"""The application that `benchmarks.releases` deploys. Environment variables choose its faults.

gunicorn imports it. Run as a program, it is a server without a graceful shutdown.
"""

import os
import signal
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PAGE = f"version {os.environ.get('VERSION')}\n".encode()
SLOW_REQUEST_SECONDS = 4

time.sleep(float(os.environ.get("IMPORT_SECONDS", "0")))
if "CRASH" in os.environ:
    raise SystemExit("DATABASE_URL is not set")


def application(_environment: object, start_response: Callable[..., object]) -> list[bytes]:
    start_response("200 OK", [("Content-Length", str(len(PAGE)))])
    return [PAGE]


class SlowHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        time.sleep(SLOW_REQUEST_SECONDS)
        self.send_response(200)
        self.send_header("Content-Length", str(len(PAGE)))
        self.end_headers()
        self.wfile.write(PAGE)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    ThreadingHTTPServer(("", 8000), SlowHandler).serve_forever()
