"""Sends probes from network namespaces, many at a time, and says who has answered each."""

import itertools
import resource
import select
import socket
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from swarmlet.network.netlink import namespaces
from tests.network.reachability.model import HANDSHAKE, NOTHING

BATCH_SIZE = 500
"""How many probes one source has open at a time."""
SILENCE_SECONDS = 0.5
"""How long a probe waits that should get nothing. A busy machine hides no leak behind that: the kernel makes
the handshakes, and servers log their datagrams.
"""
ANSWER_SECONDS = 5.0
"""How long a probe waits that should get an answer, or that has had a handshake."""

_numbers = itertools.count()


def send(probes, awaited, paths, log):
    """Returns each probe's outcome.

    `awaited` are those that should get an answer. `paths` has the namespace of each source, and `log` is the
    servers' file of datagrams.
    """
    _allow_open_files(len(paths) * BATCH_SIZE + 1000)
    log.write_bytes(b"")
    probes_by_payload = {b"probe-%010d" % next(_numbers): probe for probe in probes}
    by_source = defaultdict(list)
    for payload, probe in probes_by_payload.items():
        by_source[probe.source].append((payload, probe))
    outcomes = dict.fromkeys(probes, NOTHING)

    def send_from(source):
        namespaces.enter(paths[source])
        for start in range(0, len(by_source[source]), BATCH_SIZE):
            _send_batch(by_source[source][start : start + BATCH_SIZE], awaited, outcomes)

    with ThreadPoolExecutor(len(paths)) as threads:
        list(threads.map(send_from, by_source))
    for line in log.read_bytes().splitlines():
        payload, _, identity = line.rpartition(b" ")
        if (probe := probes_by_payload.get(payload)) and outcomes[probe] == NOTHING:
            outcomes[probe] = f"{identity.decode()}, one way"
    return outcomes


def _send_batch(batch, awaited, outcomes):
    with ExitStack() as stack:
        poll = stack.enter_context(select.epoll())
        pending = {}
        for payload, probe in batch:
            family = socket.AF_INET if probe.address.version == 4 else socket.AF_INET6
            kind = socket.SOCK_STREAM if probe.protocol == "tcp" else socket.SOCK_DGRAM
            client = stack.enter_context(socket.socket(family, kind | socket.SOCK_NONBLOCK))
            try:
                client.connect((str(probe.address), probe.port))
            except BlockingIOError:
                pass
            except OSError:
                continue
            poll.register(client, select.EPOLLOUT)
            pending[client.fileno()] = client, payload, probe

        start = time.monotonic()
        while pending:
            is_awaited = any(probe in awaited or outcomes[probe] != NOTHING for *_, probe in pending.values())
            deadline = start + (ANSWER_SECONDS if is_awaited else SILENCE_SECONDS)
            if not (events := poll.poll(max(deadline - time.monotonic(), 0))):
                return
            for descriptor, event in events:
                if _advance(*pending[descriptor], event, outcomes):
                    poll.modify(descriptor, select.EPOLLIN)
                else:
                    poll.unregister(descriptor)
                    del pending[descriptor]


def _advance(client, payload, probe, event, outcomes):
    """Sends the payload or reads the answer. Returns whether the probe continues."""
    try:
        if event & select.EPOLLOUT:
            client.send(payload + b"\n")
            if probe.protocol == "tcp":
                outcomes[probe] = HANDSHAKE
            return True
        if answer := client.recv(100):
            # The manager's ports reply with an alert of TLS.
            outcomes[probe] = HANDSHAKE if answer[0] == 21 else answer.decode(errors="replace")
    except ConnectionResetError, BrokenPipeError:
        outcomes[probe] = HANDSHAKE
    except OSError:
        pass
    return False


def _allow_open_files(count):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, count), max(hard, count)))
