"""Calls port 9090 of each task of `app` at the task's own address, as Prometheus does."""

import os
import signal
import socket
import time
from contextlib import suppress

signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
while True:
    time.sleep(2)
    with suppress(socket.gaierror):
        for address in socket.gethostbyname_ex("tasks.app")[2]:
            with suppress(OSError), socket.create_connection((address, 9090), 1) as connection:
                connection.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
                connection.makefile("rb").read()
