"""Takes jobs from a list in Redis, and listens on no port. A job is the name of the list for its result."""

import signal
import socket
import threading
import time

stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())
while not stopping.is_set():
    try:
        with socket.create_connection(("redis", 6379), 10) as redis, redis.makefile("rb") as replies:
            while not stopping.is_set():
                redis.sendall(b"BLPOP jobs 1\r\n")
                if replies.readline() == b"*2\r\n":
                    *_, job = (replies.readline().strip() for _ in range(4))
                    redis.sendall(b"RPUSH %s ok\r\n" % job)
                    replies.readline()
    except OSError:
        time.sleep(1)
