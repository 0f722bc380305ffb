"""Clients of etcd and NATS JetStream that count acknowledged writes, and when the engines ran each member."""

import base64
import itertools
import json
import socket
import threading
import time
from collections import Counter
from contextlib import closing, contextmanager
from datetime import datetime
from http.client import HTTPConnection, HTTPException

TIMEOUT_SECONDS = 3.0
_PAUSE_SECONDS = 0.3
FAILURES = (OSError, HTTPException, ValueError)


class Cluster:
    """Three members, which publish `port` on their hosts."""

    def __init__(self, services, port, addresses):
        self.services, self.port = services, port
        self.acknowledged = {}
        """When each write began and ended, by its name."""
        self._addresses, self._numbers = itertools.cycle(addresses), itertools.count()

    def write(self, name):
        raise NotImplementedError

    def stored(self):
        """Returns the names of all writes."""
        raise NotImplementedError

    def keep_writing(self, done: threading.Event):
        while not done.wait(_PAUSE_SECONDS):
            name, began = f"w{next(self._numbers)}", time.monotonic()
            try:
                self.write(name)
            except FAILURES:
                continue
            self.acknowledged[name] = (began, time.monotonic())

    def has_written_since(self, moment):
        return any(began > moment for began, _ in list(self.acknowledged.values()))

    def longest_pause(self, since):
        """The most seconds between two acknowledgements."""
        ends = [since, *(end for _, end in list(self.acknowledged.values()) if end > since)]
        return max(later - earlier for earlier, later in itertools.pairwise(ends))


class Etcd(Cluster):
    def write(self, name):
        self._call("put", key=name.encode(), value=b"v")

    def stored(self):
        found = self._call("range", key=b"w", range_end=b"x")
        return {base64.b64decode(each["key"]).decode() for each in found.get("kvs", ())}

    def _call(self, method, **fields):
        body = json.dumps({name: base64.b64encode(value).decode() for name, value in fields.items()})
        with closing(HTTPConnection(next(self._addresses), self.port, TIMEOUT_SECONDS)) as connection:
            connection.request("POST", f"/v3/kv/{method}", body)
            response = connection.getresponse()
            if response.status != 200:
                raise ValueError(response.read())
            return json.load(response)


class Nats(Cluster):
    """Each write is a message with a subject of its own, in a stream with three copies."""

    _has_stream = False

    def write(self, name):
        if not self._has_stream:
            self._request("$JS.API.STREAM.CREATE.S", name="S", subjects=["s.*"], num_replicas=3)
            self._has_stream = True
        self._request(f"s.{name}")

    def stored(self):
        state = self._request("$JS.API.STREAM.INFO.S", subjects_filter="s.*")["state"]
        return {subject.removeprefix("s.") for subject in state.get("subjects", ())}

    def _request(self, subject, **fields):
        body, inbox = json.dumps(fields), f"inbox.{next(self._numbers)}"
        lines = [
            'CONNECT {"verbose":false}',
            f"SUB {inbox} 1",
            f"PUB {subject} {inbox} {len(body)}",
            body,
            "",
        ]
        with (
            socket.create_connection((next(self._addresses), self.port), TIMEOUT_SECONDS) as connection,
            connection.makefile("rb") as received,
        ):
            received.readline()
            connection.sendall("\r\n".join(lines).encode())
            header = next((line for line in received if line.startswith(b"MSG ")), b"0")
            answer = json.loads(received.read(int(header.split()[-1])))
        if "error" in answer:
            raise ValueError(answer["error"])
        return answer


@contextmanager
def writing(clusters):
    done = threading.Event()
    writers = [threading.Thread(target=each.keep_writing, args=(done,)) for each in clusters]
    for writer in writers:
        writer.start()
    try:
        yield
    finally:
        done.set()
        for writer in writers:
            writer.join()


class Runs:
    """When each container ran, as its engine has recorded that."""

    _FORMAT = (
        '{{.Id}} {{index .Config.Labels "com.docker.swarm.service.name"}} {{.Config.Hostname}} '
        "{{.State.StartedAt}} {{.State.FinishedAt}}"
    )

    def __init__(self, lab):
        self._lab = lab
        self._by_id = {}

    def read(self, nodes):
        """Call it before containers drop out of the tasks' history."""
        # A container may be removed between the two commands.
        script = f"docker inspect --format '{self._FORMAT}' $(docker ps -aq) || true"
        for node in nodes:
            for line in self._lab.shell(node, script).splitlines():
                container, service, member, *times = line.split()
                began, ended = (max(datetime.fromisoformat(each).timestamp(), 0) for each in times)
                if began:
                    self._by_id[container] = (service, member, began, ended or float("inf"))

    def extremes(self, cluster, since):
        """Returns the fewest members that ran at once, and the most containers that one member had."""
        runs = [run for run in self._by_id.values() if run[0] in cluster.services]
        moments = [since, *(at for run in runs for at in run[2:] if since < at < float("inf"))]
        counts = [
            Counter(member for _, member, began, ended in runs if began <= at < ended) for at in moments
        ]
        return min(map(len, counts)), max(max(each.values(), default=0) for each in counts)
