"""An API at HOST:PORT that opens after DELAY seconds, and a metrics port METRICS that opens at once."""

import os
import signal
import threading
import time
from socketserver import StreamRequestHandler, ThreadingTCPServer


class Handler(StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            if not line.strip():
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\nok")
                return


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
if os.environ.get("METRICS"):
    metrics = ThreadingTCPServer(("", int(os.environ["METRICS"])), Handler)
    threading.Thread(target=metrics.serve_forever, args=[None]).start()
time.sleep(int(os.environ.get("DELAY", "0")))
ThreadingTCPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever(None)
