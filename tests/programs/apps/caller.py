"""Answers each HTTP request at port 8000 by calling the service `app` at PORT, in the given protocol.

A connection without a request causes no call, so a probe of this program never reaches `app`.
"""

import functools
import os
import signal
import socket
import sys
from socketserver import StreamRequestHandler, ThreadingTCPServer

APP = ("app", int(os.environ["PORT"]))
TIMEOUT_SECONDS = 10


def exchange(request):
    with socket.create_connection(APP, TIMEOUT_SECONDS) as connection:
        connection.sendall(request)
        return connection.makefile("rb").read()


@functools.cache
def grpc_method():
    """Returns a method of one channel, which keeps its connection as gRPC's clients do."""
    import grpc

    return grpc.insecure_channel("{}:{}".format(*APP)).unary_unary("/Echo/Echo")


CALLS = {
    "http": lambda: exchange(b"GET / HTTP/1.0\r\n\r\n").partition(b"\r\n\r\n")[2],
    "json": lambda: exchange(b'{"echo": "ok"}\n'),
    "grpc": lambda: grpc_method()(b"ok", timeout=TIMEOUT_SECONDS),
}


class Handler(StreamRequestHandler):
    def handle(self):
        if all(line.strip() for line in self.rfile):
            return
        try:
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + CALLS[sys.argv[1]]())
        except Exception as error:
            self.wfile.write(f"HTTP/1.0 502 Bad Gateway\r\n\r\n{error}".encode())


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
ThreadingTCPServer(("", 8000), Handler).serve_forever(None)
