"""A task's program with three servers: a login service (8000), HTTPS (8443) and gRPC (9000).

python3 site_server.py; it needs grpcio at /packages, and a key and certificate in the secret `pem`.
"""

import http.server
import json
import os
import signal
import ssl
import sys
import threading
from concurrent.futures import ThreadPoolExecutor


class Login(http.server.BaseHTTPRequestHandler):
    """Accepts one cookie, and everybody for /public. Its response has the request that it got."""

    def do_GET(self):
        is_known = self.headers["Cookie"] == "session=good"
        is_public = self.headers["X-Forwarded-Uri"] == "/public"
        body = json.dumps({"path": self.path, **dict(self.headers)}).encode()
        self.send_response(200 if is_known or is_public else 302)
        self.send_header(*(("Remote-User", "ada") if is_known else ("Location", "/sign-in")))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def serve_grpc():
    sys.path.append("/packages")
    import grpc

    echo = grpc.stream_stream_rpc_method_handler(
        lambda requests, _: (request.upper() for request in requests)
    )
    server = grpc.server(ThreadPoolExecutor(), [grpc.method_handlers_generic_handler("Test", {"Echo": echo})])
    server.add_insecure_port("0.0.0.0:9000")
    server.start()
    return server


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    running = serve_grpc()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("/run/secrets/pem")
    secure = http.server.ThreadingHTTPServer(("", 8443), Login)
    secure.socket = context.wrap_socket(secure.socket, server_side=True)
    threading.Thread(target=secure.serve_forever, daemon=True).start()
    http.server.ThreadingHTTPServer(("", 8000), Login).serve_forever()
