"""Servers for a lab's host: `servers.py NAME` prints "up", and serves until its input ends."""

import json
import socketserver
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from dnslib import RR, DNSRecord


class HangingRegistry(BaseHTTPRequestHandler):
    """Responds to the greeting and to nothing else, as a registry does whose storage hangs."""

    def do_GET(self):
        if self.path != "/v2/":
            threading.Event().wait()
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_HEAD = do_GET  # noqa: N815

    def log_message(self, *_): ...


class NetworkPlugin(BaseHTTPRequestHandler):
    """Gives each container one end of a veth pair."""

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}") or {}
        response = {
            "/Plugin.Activate": {"Implements": ["NetworkDriver"]},
            "/NetworkDriver.GetCapabilities": {"Scope": "local"},
        }.get(self.path, {})
        if self.path == "/NetworkDriver.Join":
            name = f"vp{request['EndpointID'][:8]}"
            subprocess.run(["ip", "link", "add", name, "type", "veth"], check=True)
            response = {"InterfaceName": {"SrcName": name, "DstPrefix": "eth"}, "DisableGatewayService": True}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(response).encode())

    def log_message(self, *_): ...


class NameServer(socketserver.BaseRequestHandler):
    def handle(self):
        query, connection = self.request
        response = DNSRecord.parse(query).reply()
        response.add_answer(*RR.fromZone(f"{response.q.qname} 60 A 192.0.2.7"))
        connection.sendto(response.pack(), self.client_address)


def make_server(name):
    if name == "registry":
        return ThreadingHTTPServer(("127.0.0.1", 15040), HangingRegistry)
    if name == "dns":
        return socketserver.UDPServer(("127.0.0.53", 53), NameServer)
    Path("/run/docker/plugins").mkdir(exist_ok=True)
    return socketserver.UnixStreamServer("/run/docker/plugins/veths.sock", NetworkPlugin)


if __name__ == "__main__":
    threading.Thread(target=make_server(sys.argv[1]).serve_forever, daemon=True).start()
    print("up", flush=True)  # noqa: T201
    sys.stdin.read()
