"""A task's program: answers HTTP with what it was asked, and echoes on upgraded connections.

python3 echo_server.py PORT

The variables PORT, HOST and START_SECONDS change where and when it listens.

A path that ends with /slow takes 3 s. It dies at SIGTERM, as careless servers do.
"""

import base64
import hashlib
import http.server
import json
import os
import signal
import socket
import sys
import time


class Echo(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        if key := self.headers["Sec-WebSocket-Key"]:
            self.echo_frames(key)
            return
        if self.path.endswith("/slow"):
            os.write(1, b"slow request\n")
            time.sleep(3)
        first = f"{os.environ['SWARMLET_SERVICE_NAME']} {os.environ.get('VERSION')} {socket.gethostname()}"
        body = f"{first}\n{json.dumps({'path': self.path, **dict(self.headers)})}\n".encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def echo_frames(self, key):
        """Short text frames only (RFC 6455)."""
        accept = hashlib.sha1(f"{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11".encode()).digest()
        self.send_response(101)
        self.send_header("Upgrade", "websocket")
        self.send_header("Connection", "Upgrade")
        self.send_header("Sec-WebSocket-Accept", base64.b64encode(accept).decode())
        self.end_headers()
        self.close_connection = True
        while (head := self.rfile.read(6))[:1] == b"\x81":
            data = bytes(byte ^ head[2 + n % 4] for n, byte in enumerate(self.rfile.read(head[1] & 127)))
            self.wfile.write(bytes([0x81, len(data)]) + data)

    def log_request(self, *_):
        pass


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    http.server.ThreadingHTTPServer.request_queue_size = 256
    time.sleep(float(os.environ.get("START_SECONDS", "0")))
    address = (os.environ.get("HOST", ""), int(os.environ.get("PORT", sys.argv[1])))
    http.server.ThreadingHTTPServer(address, Echo).serve_forever()
