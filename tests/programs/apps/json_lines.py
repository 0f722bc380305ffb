"""Reads one line of JSON from each connection, and so crashes on a connection that sends nothing."""

import json
import os
import signal
import socket

signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
server = socket.create_server((os.environ["HOST"], int(os.environ["PORT"])))
while True:
    connection, _ = server.accept()
    with connection, connection.makefile() as lines:
        connection.sendall(json.loads(lines.readline())["echo"].encode())
