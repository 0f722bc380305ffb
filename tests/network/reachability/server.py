"""The program of every task: answers each probe with its name and the port, over TCP and UDP.

NAME=web@worker1 python3 server.py ADDRESS LOG PORT...

It also appends each datagram to LOG, which shows those that arrive although no answer gets back.
"""

import os
import select
import signal
import socket
import sys
from contextlib import suppress


def listen(address, port, kind):
    server = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
    server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    server.bind((address, port))
    if kind == socket.SOCK_STREAM:
        server.listen(1024)
    elif server.family == socket.AF_INET6:
        server.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    return server


def answer_datagram(server, identity, log):
    probe, control, _, client = server.recvmsg(64, 64)
    os.write(log, b"%s %s\n" % (probe.strip(), identity))
    # From the address that was asked, but through any interface, as TCP answers.
    source = [(level, kind, data[:16] + bytes(4)) for level, kind, data in control]
    server.sendmsg([identity], source, 0, client)


def serve(name, address, log, ports):
    kinds = (socket.SOCK_STREAM, socket.SOCK_DGRAM)
    servers = [listen(address, port, kind) for port in ports for kind in kinds]
    connections = []
    while True:
        for ready in select.select([*servers, *connections], [], [])[0]:
            identity = f"{name}:{ready.getsockname()[1]}".encode()
            with suppress(OSError):
                if ready.type == socket.SOCK_DGRAM:
                    answer_datagram(ready, identity, log)
                elif ready in servers:
                    connections.append(ready.accept()[0])
                else:
                    connections.remove(ready)
                    with ready:
                        ready.recv(64)
                        ready.send(identity)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    log = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND)
    serve(os.environ["NAME"], sys.argv[1], log, [*map(int, sys.argv[3:])])
