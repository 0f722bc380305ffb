"""What users write (Docker's JSON, templates, flag values, constraints), and HTTP to published ports.

The first byte of an input says which reader it is for.
"""

import json
import random
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import ClassVar

from google.protobuf.message import Message

from swarmlet.api import docker_json, host_access, pb
from swarmlet.api.errors import InvalidArgument, SwarmletError
from swarmlet.api.ports import parse_port
from swarmlet.api.tasktemplates import context_for, expand
from swarmlet.ca import tokens
from swarmlet.cli import values
from swarmlet.cli.commands.service import flag_parsers, privileges
from swarmlet.cli.output.format_template import Template
from swarmlet.client.errors import CliError
from swarmlet.network.proxy.tcp import REPLAY_BYTES_MAX, is_replayable
from swarmlet.registry.reference import ImageReference
from swarmlet.rules.nodes.constraints import node_matches, parse_constraints
from swarmlet.transport.addresses import join_address, split_address
from tests.builders import a_cluster, a_node, a_service, a_task
from tests.fuzz.mutate import mutate_bytes, mutate_text
from tests.fuzz.target import require

OUTPUT_MAX = 1 << 20


class _Text:
    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        kind = bytes([rng.randrange(256)]) if rng.random() < 0.03 else data[:1]
        return kind + mutate_text(data[1:].decode("utf-8", "replace"), rng).encode("utf-8", "replace")

    def close(self) -> None:
        pass


# ---- Docker's JSON ------------------------------------------------------------

KINDS: Sequence[type[Message]] = [
    pb.ServiceSpec, pb.Service, pb.Task, pb.Node, pb.NodeSpec, pb.Cluster, pb.ClusterSpec,
    pb.SecretSpec, pb.ConfigSpec, pb.NetworkSpec,
]  # fmt: skip


class DockerJson(_Text):
    about = "Docker's JSON, read into messages and written again"

    def seeds(self) -> list[bytes]:
        service = a_service("web", replicas=2)
        service.spec.endpoint_spec.ports.add(target_port=80, published_port=8080)
        service.spec.task_template.container_spec.env.append("A=b")
        service.spec.labels["a"] = "b"
        service.created_at.FromJsonString("2026-01-02T03:04:05.006Z")
        shown: list[Message] = [service.spec, service, a_task(service, node_id="n"), a_node(), a_cluster()]
        seeds = [self._piece(type(message), json.dumps(docker_json.to_docker(message))) for message in shown]
        others = (
            '{"A":' * 3000,
            "[[[[",
            '{"Labels": {"a": null}}',
            '{"Mode": {"Replicated": {"Replicas": 1e99}}}',
        )
        return [*seeds, *(self._piece(pb.ServiceSpec, text) for text in others)]

    def check(self, data: bytes) -> None:
        kind = KINDS[data[0] % len(KINDS)] if data else pb.ServiceSpec
        try:
            document = json.loads(data[1:])
        except ValueError, RecursionError:
            return
        try:
            message = docker_json.from_docker(kind, document)
        except InvalidArgument as refused:
            require(len(str(refused)) < 10_000 + len(data), "an error larger than the document")
            return
        text = json.dumps(docker_json.to_docker(message), allow_nan=False)
        again = docker_json.from_docker(kind, json.loads(text))
        require(json.dumps(docker_json.to_docker(again)) == text, "written and read again it is another")

    def _piece(self, kind: type[Message], text: str) -> bytes:
        return bytes([KINDS.index(kind)]) + text.encode() if kind in KINDS else b""


# ---- templates ----------------------------------------------------------------


class Templates(_Text):
    about = "templates of --format, and those in a service's spec"

    _value: ClassVar = {
        "Name": "web",
        "Labels": {"a": "b"},
        "Ports": [{"PublishedPort": 80}, {}],
        "N": 3,
        "None": None,
    }
    _context = context_for(
        pb.Task(service_name="web", slot=1, service_labels={"a": "b"}), "host", pb.Platform()
    )

    def seeds(self) -> list[bytes]:
        return [
            b"\x00{{.Name}} {{json .Labels}}",
            b"\x00{{range $i, $p := .Ports}}{{if .PublishedPort}}{{.}}{{else}}-{{end}}{{end}}",
            b'\x00{{printf "%-10s|%5d|%q|%.2f" .Name .N .None 1.5}}',
            b'\x00{{with .Labels}}{{index . "a" | upper | printf "%s"}}{{end}}',
            b'\x00{{$x := .N}}{{if and (gt $x 1) (not (eq .Name "w"))}}{{join (split .Name "e") ","}}{{end}}',
            b"\x00table {{.Name}}\t{{truncate .Name 2}}{{pad .Name 1 2}}{{len .Ports}}",
            b'\x01{{.Service.Name}}-{{.Task.Slot}} {{index .Service.Labels "a"}}',
        ]

    def check(self, data: bytes) -> None:
        text = data[1:].decode("utf-8", "replace")
        try:
            if data[:1] == b"\x01":
                printed = expand(text, self._context, "env")
            else:
                printed = Template(text).render(self._value)
        except InvalidArgument, CliError:
            return
        require(len(printed) < OUTPUT_MAX, "a small template prints without bound")


# ---- values of flags ------------------------------------------------------------

type _Parser = Callable[[str], object]
_MOMENT = datetime(2026, 1, 2, tzinfo=UTC)


def _read_constraint(text: str) -> object:
    parse_constraints([text])
    return node_matches([text], a_node(labels={"zone": "b"}))


def _read_address(text: str) -> object:
    host, port = split_address(text)
    require(0 < port < 65536 and host, f"an address without host or port: {host!r} {port}")
    return split_address(join_address(host, port))


PARSERS: Sequence[tuple[_Parser, str]] = [
    (values.parse_duration, "1h2m3.5s"),
    (values.parse_bytes, "1.5GiB"),
    (values.parse_cpus, "1/4"),
    (values.parse_uint, "42"),
    (values.parse_int, "-42"),
    (values.parse_int32, "7"),
    (values.parse_ratio, "0.5"),
    (values.parse_bool, "true"),
    (lambda text: values.parse_moment(text, _MOMENT), "2026-01-02T03:04:05Z"),
    (values.natural_key, "web.10.a"),
    (values.familiar_image, "docker.io/library/nginx:1@sha256:" + "0" * 64),
    (parse_port, "published=8080,target=80,protocol=udp,mode=host"),
    (parse_port, "127.0.0.1:80-81:8080-8081/tcp"),
    (flag_parsers.parse_mount, 'type=volume,"src=a",dst=/b,volume-opt=type=nfs,readonly'),
    (flag_parsers.parse_network, "name=front,alias=db,driver-opt=a=b"),
    (flag_parsers.parse_secret, "source=key,target=/k,uid=1,mode=0400"),
    (flag_parsers.parse_ulimit, "nofile=1:2"),
    (flag_parsers.parse_extra_host, "db:10.0.0.1"),
    (host_access.parse_device, "/dev/a:/dev/b:rw"),
    (privileges.parse_gpus, '"device=0,1",capabilities=utility,driver=x'),
    (ImageReference.parse, "localhost:5000/team/web:1@sha256:" + "0" * 64),
    (_read_constraint, "node.labels.zone==b"),
    (_read_address, "[::1]:2377"),
    (tokens.parse, "SWMTKN-1-" + "1" * 50 + "-" + "2" * 25),
]


class FlagValues(_Text):
    about = "values of flags: durations, sizes, times, addresses, constraints, mounts, images, tokens"

    def seeds(self) -> list[bytes]:
        extremes = ("1e999999999", "9" * 5000, "0." + "0" * 5000 + "1", "1_000", "٣", "", "-", "1" * 4301)
        examples = [bytes([n]) + text.encode() for n, (_, text) in enumerate(PARSERS)]
        return [*examples, *(bytes([n]) + t.encode() for n in range(len(PARSERS)) for t in extremes)]

    def check(self, data: bytes) -> None:
        parse, _ = PARSERS[data[0] % len(PARSERS) if data else 0]
        text = data[1:].decode("utf-8", "replace")
        try:
            value = parse(text)
        except (ValueError, SwarmletError) as refused:
            require(len(str(refused)) < 1000 + 3 * len(text), "an error much longer than the value")
            require(
                parse is not tokens.parse or len(text) < 10 or text not in str(refused), "a token in an error"
            )
            return
        if isinstance(value, int) and not isinstance(value, bool):
            require(-(2**63) <= value < 2**64, f"a number of {value.bit_length()} bits fits into no field")


# ---- HTTP to published ports ------------------------------------------------------


class HttpHeads:
    about = "the first bytes of a connection to a published port"

    def seeds(self) -> list[bytes]:
        return [
            b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
            b"HEAD /x HTTP/1.0\r\nHost: a\r\nContent-Length: 0\r\n\r\n",
            b"OPTIONS * HTTP/1.1\r\nHost: a\r\nAccept: */*\r\n\r\n",
            b"POST / HTTP/1.1\r\nContent-Length: 5\r\n\r\nhello",
            b"GET / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
            b"GET / HTTP/1.1\r\nHost: a\r\n\r\nGET /two HTTP/1.1\r\nHost: a\r\n\r\n",
            b"GET / HTTP/1.1\nHost: a\nContent-Length: 3\n\r\n\r\n",
            b"GET / HTTP/1.1\r\nA: b\nTransfer-Encoding: chunked\r\n\r\n",
        ]

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        if rng.random() < 0.3:
            lines = data.split(b"\r\n")
            lines.insert(rng.randrange(len(lines)), rng.choice(_LINES))
            return b"\r\n".join(lines)
        return mutate_bytes(data, rng)

    def check(self, data: bytes) -> None:
        if not is_replayable(data):
            return
        require(len(data) <= REPLAY_BYTES_MAX, "more than is kept may be said twice")
        # As the most lenient of servers would read it: any line end ends a line.
        lines = data.replace(b"\r", b"\n").split(b"\n")
        method = lines[0].split(b" ")[0]
        require(method in (b"GET", b"HEAD", b"OPTIONS"), f"{method!r} may be said twice")
        for line in lines[1:]:
            name, _, value = line.lower().partition(b":")
            require(name.strip() != b"transfer-encoding", "a request with a body may be said twice")
            is_length = name.strip() == b"content-length"
            require(not is_length or value.strip() == b"0", "a request with a body may be said twice")
        head = data.replace(b"\r\n", b"\n").rstrip(b"\n")
        require(b"\n\n" not in head, "two requests may be said twice")

    def close(self) -> None:
        pass


_LINES = (
    b"Content-Length: 5", b"Content-Length:0", b"content-length : 7", b"Transfer-Encoding: chunked",
    b"Transfer-Encoding\t: chunked", b" Content-Length: 4", b"A: b\nContent-Length: 4", b"\x00",
    b"A: b\rTransfer-Encoding: x",
    b"GET / HTTP/1.1", b"", b"Expect: 100-continue", b"Upgrade: websocket",
)  # fmt: skip
