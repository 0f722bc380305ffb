"""Requests of Docker's clients, made by hypothesis from a description of the API.

The description is what the server itself reads: its routes, and the messages that bodies become. Docker's
own (`swagger.yaml`, in the source of its engine) gives a wider one:

    python -m tests.fuzz.docker_requests --description swagger.yaml --minutes 10

The server is asked with and without an engine behind it. It must answer every request, never with a
failure of its own, and refuse in the form that clients read.
"""

import argparse
import asyncio
import json
import random
import re
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.engineapi.application import INTERNAL_ERROR, KINDS
from tests.builders import a_cluster, a_network, a_node, a_secret, a_service, a_task
from tests.fuzz.target import require
from tests.mockengine import mock_engine
from tests.unit.engineapi.api import Api, an_api

RESPONSE_TIMEOUT_SECONDS: Final = 30.0
"""After which a request counts as one that is never answered."""
REQUESTS_TO_A_SERVER: Final = 500
_DEPTH_MAX: Final = 6
_BODIES: Final[Mapping[str, type[Message]]] = {
    "/services/create": pb.ServiceSpec,
    "/services/{id}/update": pb.ServiceSpec,
    "/secrets/create": pb.SecretSpec,
    "/secrets/{id}/update": pb.SecretSpec,
    "/configs/create": pb.ConfigSpec,
    "/configs/{id}/update": pb.ConfigSpec,
    "/nodes/{id}/update": pb.NodeSpec,
    "/swarm/update": pb.ClusterSpec,
    "/swarm/init": pb.SwarmInitRequest,
    "/networks/create": pb.NetworkSpec,
}
_PARAMETERS: Final = (
    *(
        "filters",
        "version",
        "since",
        "until",
        "tail",
        "stdout",
        "stderr",
        "status",
        "insertDefaults",
        "scope",
    ),
    *("rollback", "registryAuthFrom", "force", "rotateWorkerToken", "timestamps", "details", "name"),
)
_FILTERS: Final = ("name", "id", "label", "type", "scope", "driver", "dangling", "service", "node", "until")
_KNOWN: Final = st.sampled_from(["web", "front", "key", "one", "none", "1", "true", "0", "all", "previous"])
_ANY: Final = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)

type Schema = Mapping[str, Any]


@dataclass(frozen=True)
class Operation:
    method: str
    path: str
    parameters: tuple[str, ...]
    body: Schema | None = None


@dataclass(frozen=True)
class Asked:
    method: str
    target: str
    body: bytes | None
    kind: str
    has_engine: bool


class Description(list[Operation]):
    def __repr__(self) -> str:
        """Short: hypothesis writes it down for every strategy."""
        return f"{len(self)} operations"


def own_description() -> Description:
    return Description(
        Operation(method, re.sub(r":[^}]*\}", "}", path), _PARAMETERS, _body_of(path))
        for noun in KINDS
        for method, path, _ in noun.ROUTES
    )


def dockers_description(file: Path) -> Description:
    """Of an OpenAPI 2 document."""
    import yaml

    document = yaml.safe_load(file.read_text())
    found = Description()
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            parameters = operation.get("parameters", ())
            bodies = [each["schema"] for each in parameters if each["in"] == "body"]
            names = tuple(each["name"] for each in parameters if each["in"] == "query")
            body = _resolved(bodies[0], document["definitions"], 0) if bodies else None
            found.append(Operation(method.upper(), path, names, body))
    return found


def _body_of(path: str) -> Schema | None:
    message = _BODIES.get(path)
    return _schema_of(message.DESCRIPTOR) if message is not None else None


def _schema_of(descriptor: Descriptor) -> Schema:
    """The JSON that `from_docker` reads."""
    return {"type": "object", "properties": {f.json_name: _schema_of_field(f) for f in descriptor.fields}}


def _schema_of_field(field: FieldDescriptor) -> Schema:
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        value = field.message_type.fields_by_name["value"]
        return {"type": "object", "additionalProperties": _schema_of_field(value)}
    if field.message_type is not None:
        schema = _schema_of(field.message_type)
    elif field.cpp_type in (FieldDescriptor.CPPTYPE_STRING, FieldDescriptor.CPPTYPE_ENUM):
        schema = {"type": "string"}
    else:
        schema = {"type": "boolean" if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL else "integer"}
    return {"type": "array", "items": schema} if field.is_repeated else schema


def _resolved(schema: Schema, definitions: Mapping[str, Schema], depth: int) -> Schema:
    """Without references, down to a depth at which anything may stand."""
    if depth > _DEPTH_MAX:
        return {}
    if "$ref" in schema:
        return _resolved(definitions[schema["$ref"].rpartition("/")[2]], definitions, depth)
    if "allOf" in schema:
        parts = [_resolved(each, definitions, depth) for each in schema["allOf"]]
        return {
            "type": "object",
            "properties": {k: v for part in parts for k, v in part.get("properties", {}).items()},
        }
    found = {key: schema[key] for key in ("type", "enum") if key in schema}
    if "properties" in schema:
        found["properties"] = {
            k: _resolved(v, definitions, depth + 1) for k, v in schema["properties"].items()
        }
    for key in ("items", "additionalProperties"):
        if isinstance(schema.get(key), dict):
            found[key] = _resolved(schema[key], definitions, depth + 1)
    return found


def values_of(schema: Schema) -> st.SearchStrategy[Any]:
    """What fits the schema, and now and then what does not."""
    match schema.get("type"):
        case "string":
            fitting: st.SearchStrategy[Any] = (
                st.sampled_from(schema.get("enum") or ["web"]) | _KNOWN | st.text()
            )
        case "integer" | "number":
            fitting = st.integers(-1, 3) | st.integers()
        case "boolean":
            fitting = st.booleans()
        case "array":
            fitting = st.lists(values_of(schema.get("items", {})), max_size=2)
        case "object" if "properties" in schema:
            fitting = _some_of(schema["properties"])
        case "object":
            fitting = st.dictionaries(_KNOWN, values_of(schema.get("additionalProperties", {})), max_size=2)
        case _:
            return _ANY
    return st.integers(0, 19).flatmap(lambda chance: fitting if chance else _ANY)


def _some_of(properties: Mapping[str, Schema]) -> st.SearchStrategy[dict[str, Any]]:
    """A few keys at a time: with all of them nothing gets past the first that is wrong."""
    if not properties:
        return st.just({})
    keys = st.lists(st.sampled_from(sorted(properties)), max_size=4, unique=True)
    return keys.flatmap(
        lambda chosen: st.fixed_dictionaries({key: values_of(properties[key]) for key in chosen})
    )


@st.composite
def requests(draw: st.DrawFn, operations: Description) -> Asked:
    operation = draw(st.sampled_from(operations))
    text = _KNOWN | st.text(max_size=20)
    path = re.sub(r"\{[^}]*\}", lambda _: quote(draw(text) or "x", safe="", errors="replace"), operation.path)
    filters = st.dictionaries(
        st.sampled_from(_FILTERS) | st.text(),
        st.lists(text, max_size=2) | st.dictionaries(text, st.booleans(), max_size=2),
        max_size=2,
    )
    names = draw(st.lists(st.sampled_from(operation.parameters or ("x",)), max_size=4, unique=True))
    pairs = [
        (name, json.dumps(draw(filters)) if name == "filters" and draw(st.booleans()) else draw(text))
        for name in names
    ]
    query = "&".join(f"{quote(name)}={quote(value, errors='replace')}" for name, value in pairs)
    prefix = draw(st.sampled_from(["", "/v1.24", "/v1.41", "/v1.52"]))
    body = json.dumps(draw(values_of(operation.body))).encode() if operation.body is not None else None
    kind = draw(st.sampled_from(["application/json"] * 9 + ["text/plain"]))
    return Asked(operation.method, f"{prefix}{path}?{query}", body, kind, draw(st.booleans()))


class Servers:
    """One on a node without an engine, one with: made anew now and then, since what is created stays."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._stack = AsyncExitStack()
        self._apis: dict[bool, Api] = {}
        self._asked = 0

    def check(self, requested: Asked) -> None:
        self._loop.run_until_complete(self._check(requested))

    def close(self) -> None:
        self._loop.run_until_complete(self._stack.aclose())
        self._loop.close()

    async def _check(self, requested: Asked) -> None:
        if self._asked % REQUESTS_TO_A_SERVER == 0:
            await self._renew()
        self._asked += 1
        client = self._apis[requested.has_engine].client
        url = client.make_url("/").origin().with_path("/")
        headers = {"Content-Type": requested.kind} if requested.body is not None else {}
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_SECONDS):
                target = type(url)(f"{url}{requested.target.lstrip('/')}", encoded=True)
                async with client.session.request(
                    requested.method, target, data=requested.body, headers=headers, allow_redirects=False
                ) as response:
                    # A stream may have no end, and need not say anything.
                    output = await response.read() if response.status >= 400 else b""
        except TimeoutError:
            require(False, f"no answer to {requested}")
            return
        if response.status >= 400 and response.headers.get("Server", "").startswith("Swarmlet/") and output:
            require(response.headers["Content-Type"] == "application/json", f"{requested}: {output!r}")
            require(json.loads(output)["message"] != INTERNAL_ERROR, f"{requested} made the server fail")

    async def _renew(self) -> None:
        await self._stack.aclose()
        engine = self._stack.enter_context(_an_engine())
        for has_engine in (False, True):
            service = a_service("web", replicas=1)
            objects = [service, a_task(service), a_network("front"), a_secret("key"), a_node("one", id="one")]
            # Not of the docker runtime, which asks registries for the images that are named.
            node = {"engine_url": engine} if has_engine else {}
            api = await self._stack.enter_async_context(an_api(a_cluster(), *objects, **node))
            self._apis[has_engine] = api


@contextmanager
def _an_engine() -> Iterator[str]:
    with (
        tempfile.TemporaryDirectory(prefix="swl-") as directory,
        mock_engine(Path(directory) / "e") as engine,
    ):
        yield engine.url


def search(operations: Description, *, examples: int, chosen_seed: int) -> None:
    """Raises what was wrong with the simplest request that shows it."""
    servers = Servers()

    @seed(chosen_seed)
    @settings(
        max_examples=examples,
        database=None,
        deadline=None,
        phases=(Phase.generate, Phase.shrink),
        suppress_health_check=list(HealthCheck),
    )
    @given(requests(operations))
    def check(asked: Asked) -> None:
        servers.check(asked)

    try:
        check()
    finally:
        servers.close()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz.docker_requests")
    parser.add_argument("--description", type=Path, metavar="FILE", help="Docker's own, instead of ours")
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seed", type=int, help="to repeat a search (default: another one each time)")
    options = parser.parse_args()
    operations = dockers_description(options.description) if options.description else own_description()
    given_seed = random.randrange(2**31) if options.seed is None else options.seed
    deadline, count = time.monotonic() + 60 * options.minutes, 0
    while time.monotonic() < deadline:
        try:
            search(operations, examples=REQUESTS_TO_A_SERVER, chosen_seed=given_seed)
        except Exception:
            again = f"--description {options.description} " if options.description else ""
            print(f"to repeat: python -m tests.fuzz.docker_requests {again}--seed {given_seed}")  # noqa: T201
            raise
        given_seed, count = given_seed + 1, count + REQUESTS_TO_A_SERVER
    print(f"{len(operations)} operations, {count} requests, nothing found")  # noqa: T201
    return 0


if __name__ == "__main__":
    sys.exit(main())
