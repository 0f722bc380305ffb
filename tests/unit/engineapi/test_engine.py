"""Requests that are proxied to the node's engine, or merge its data with the swarm's."""

import asyncio
import contextlib
import json
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

import pytest

from swarmlet.api import pb
from swarmlet.engineapi import events
from swarmlet.engineapi.engine import Engine
from swarmlet.runtime.docker.api import connection as docker_connection
from swarmlet.runtime.docker.volumes.volume_files import write_record
from swarmlet.store.store import Transaction
from tests.builders import NOW, a_network, a_node, a_service
from tests.mockengine import MockEngine, Request, mock_engine
from tests.unit.engineapi.api import Api, an_api

LOCAL = {"Name": "mine", "Id": "f" * 64, "Driver": "bridge", "Scope": "local", "Labels": {}}


def twin_of(network_id: str, name: str) -> dict[str, Any]:
    """The engine's network that stands for one of the swarm's."""
    labels = {"io.swarmlet.network": network_id, "io.swarmlet.owner": "one"}
    return {"Name": name, "Id": "e" * 64, "Driver": "swarmlet", "Scope": "local", "Labels": labels}


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[MockEngine]:
    with mock_engine(tmp_path / "engine.sock") as engine:
        yield engine


@pytest.fixture
async def api(engine: MockEngine) -> AsyncIterator[Api]:
    async with an_api(a_service("web"), runtime="docker", engine_url=engine.url) as api:
        yield api


async def test_requests_are_forwarded_in_an_api_version_that_the_engine_supports(
    engine: MockEngine, api: Api
) -> None:
    for requested, passed in (
        ("/v1.52/containers/json?all=1&filters=%7B%7D", "/v1.41/containers/json?all=1&filters=%7B%7D"),
        ("/v1.24/containers/json?a", "/v1.24/containers/json?a"),
        ("/containers/json?b", "/containers/json?b"),
    ):
        async with api.client.get(requested) as response:
            assert (response.status, await response.json(content_type=None)) == (200, [])
        assert f"GET {passed}" in engine.asked


@pytest.mark.parametrize(
    "path", ["/images/team/v2/app:1/json", "/containers/box/archive?path=/api/v2/static"]
)
async def test_a_name_that_looks_like_a_version_is_passed_on(engine: MockEngine, api: Api, path: str) -> None:
    async with api.client.get(path):
        assert engine.asked[-1] == f"GET {path}"


async def test_large_bodies_pass_both_ways_without_a_limit(engine: MockEngine, api: Api) -> None:
    image = bytes(range(256)) * 40_000
    engine.answers["POST /images/load"] = lambda request: request.say(201, request.body)

    async with api.client.post("/images/load", data=image) as response:
        assert response.status == 201
        assert await response.read() == image


async def test_engine_errors_are_passed_through_unchanged(engine: MockEngine, api: Api) -> None:
    engine.answers["DELETE /containers/box"] = lambda request: request.refuse(409, "it runs")

    async with api.client.delete("/v1.41/containers/box") as response:
        assert (response.status, json.loads(await response.read())) == (409, {"message": "it runs"})


async def test_a_truncated_engine_response_is_an_error_for_the_client(engine: MockEngine, api: Api) -> None:
    engine.answers["GET /images/get"] = lambda request: request.stream(b"half", is_whole=False)

    response = await api.client.get("/images/get")

    with pytest.raises(Exception, match=r"(?i)payload|connection"):
        await response.read()


async def test_a_client_disconnect_closes_the_request_to_the_engine(
    engine: MockEngine, api: Api, caplog: pytest.LogCaptureFixture
) -> None:
    gone = threading.Event()

    def tell_for_ever(request: Request) -> None:
        request.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        try:
            while True:
                request.wfile.write(b"1\r\nx\r\n")
        except OSError:
            gone.set()
            request.close_connection = True

    engine.answers["GET /containers/box/stats"] = tell_for_ever
    reader, writer = await connect(api)
    writer.write(b"GET /containers/box/stats HTTP/1.1\r\nHost: x\r\n\r\n")
    await reader.readuntil(b"x\r\n")

    writer.transport.abort()

    assert await asyncio.to_thread(gone.wait, 20)
    assert caplog.records == []


def count_bytes(request: Request) -> None:
    """Says how much it got once there is no more: it needs one half of the connection closed."""
    request.wfile.write(b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\nready\n")
    got = len(request.rfile.read())
    request.wfile.write(f"{request.body.decode()} {got}\n".encode())
    request.close_connection = True


async def connect(api: Api) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection(api.client.host, api.client.port)


async def test_hijacked_connections_carry_data_both_ways_until_both_sides_close(
    engine: MockEngine, api: Api, caplog: pytest.LogCaptureFixture
) -> None:
    engine.answers["POST /exec/1/start"] = count_bytes
    reader, writer = await connect(api)

    writer.write(
        b"POST /v1.52/exec/1/start HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n"
        b"Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
    )
    head = await reader.readuntil(b"\r\n\r\n")
    assert await reader.readline() == b"ready\n"
    writer.write(b"x" * 1_000_000)
    writer.write_eof()

    assert head.startswith(b"HTTP/1.1 101 ")
    assert await reader.read() == b"{} 1000000\n"
    writer.close()
    # Nothing of that is an error.
    assert (await api.get("/services"))[0]["Spec"]["Name"] == "web"
    assert caplog.records == []


async def test_final_output_arrives_from_a_program_that_left_its_input_unread(tmp_path: Path) -> None:
    path = tmp_path / "engine.sock"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen()
        engine = Engine(f"unix://{path}")
        reader, writer = await engine.upgrade("POST", "/exec/e1/start", (), b"x" * 100_000)
        answering, _ = listener.accept()
        with answering:
            answering.recv(1)
            answering.sendall(b"last words")

    # Reset by the engine: closed at its end alone, it would wait for this one.
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()

    assert await reader.read() == b"last words"
    await engine.close()


async def test_a_refused_hijack_returns_the_error_and_closes_the_connection(
    engine: MockEngine, api: Api
) -> None:
    engine.answers["POST /exec/1/start"] = lambda request: request.refuse(409, "not running")
    reader, writer = await connect(api)

    writer.write(b"POST /exec/1/start HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n")
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")

    assert head.startswith(b"HTTP/1.1 409 ")
    assert json.loads(body) == {"message": "not running"}
    writer.close()


async def test_info_and_version_combine_the_engines_data_with_the_swarms(
    engine: MockEngine, api: Api
) -> None:
    info, version = await api.get("/info"), await api.get("/version")

    assert info["ServerVersion"] == "20.10.24"
    assert info["Swarm"]["NodeID"] == "one"
    assert version["Components"][0]["Name"] == "Swarmlet"
    # Debian's engine is older than what some clients demand.
    assert version["ApiVersion"] == "1.44"
    async with api.client.get("/_ping") as pong:
        assert pong.headers["Api-Version"] == "1.44"


async def test_swarm_endpoints_work_while_the_engine_is_unreachable(tmp_path: Path) -> None:
    url = f"unix://{tmp_path}/nobody.sock"
    async with an_api(a_service("web"), a_network("front"), runtime="docker", engine_url=url) as api:
        assert [service["Spec"]["Name"] for service in await api.get("/services")] == ["web"]
        assert [network["Name"] for network in await api.get("/networks")] == ["front"]
        assert "Cannot connect to the Docker daemon" in (await api.get("/info"))["Warnings"][0]
        status, found = await api.send_request("GET", "/containers/json")

        assert status == 503
        assert found["message"].startswith(f"Cannot connect to the Docker daemon at {url}.")


@pytest.mark.integration
async def test_concurrent_requests_share_one_timeout_when_the_engine_hangs(
    engine: MockEngine, api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(docker_connection, "REQUEST_TIMEOUT_SECONDS", 2)
    engine.answers["GET /version"] = Request.hang

    found = await asyncio.gather(*(api.get("/info") for _ in range(4)))

    assert all("did not answer within 2 s" in each["Warnings"][0] for each in found)
    assert engine.asked.count("GET /version") == 1


async def test_networks_of_the_swarm_and_of_the_engine_are_one_list(engine: MockEngine) -> None:
    front = a_network("front")
    local_network = twin_of(front.id, "front")
    inhabited = local_network | {"Containers": {"c1": {"Name": "box"}}}
    engine.answers["GET /networks"] = lambda r: r.say(
        200, [local_network] if "label" in r.path else [LOCAL, local_network]
    )
    engine.answers["GET /networks/mine"] = lambda request: request.say(200, LOCAL)
    for name in ("front", str(local_network["Id"])):
        engine.answers[f"GET /networks/{name}"] = lambda request: request.say(200, inhabited)
    async with an_api(front, runtime="docker", engine_url=engine.url) as api:
        found = await api.get("/networks")
        shown = await api.get("/networks/front")

        assert [(n["Name"], n["Driver"], n["Scope"]) for n in found] == [
            ("front", "overlay", "swarm"),
            ("mine", "bridge", "local"),
        ]
        assert (shown["Id"], shown["Driver"]) == (front.id, "overlay")
        assert shown["Containers"] == {"c1": {"Name": "box"}}
        assert (await api.get("/networks/mine"))["Driver"] == "bridge"

    async with an_api(is_manager=False, runtime="docker", engine_url=engine.url) as worker:
        found = await worker.get("/networks")

        assert [(n["Name"], n["Driver"]) for n in found] == [("front", "overlay"), ("mine", "bridge")]
        assert found[0]["Id"] == front.id


async def test_a_worker_finds_swarm_networks_by_the_ids_that_it_lists(engine: MockEngine) -> None:
    front = a_network("front")
    local_network = twin_of(front.id, "front")
    engine.answers["GET /networks"] = lambda request: request.say(200, [local_network])
    engine.answers[f"GET /networks/{local_network['Id']}"] = lambda request: request.say(200, local_network)
    engine.answers[f"POST /networks/{local_network['Id']}/connect"] = lambda request: request.say(200, b"")
    async with an_api(is_manager=False, runtime="docker", engine_url=engine.url) as worker:
        for reference in (front.id, front.id[:12]):
            shown = await worker.get(f"/networks/{reference}")
            connected = await worker.send_request(
                "POST", f"/networks/{reference}/connect", {"Container": "box"}
            )

            assert (shown["Id"], shown["Name"], shown["Scope"]) == (front.id, "front", "swarm")
            assert connected == (200, None)
        for method, path in (("GET", "other"), ("DELETE", "other"), ("POST", "other/connect")):
            assert (await worker.send_request(method, f"/networks/{path}", {}))[0] == 404
        assert (await worker.send_request("DELETE", f"/networks/{front.id}"))[0] == 503


@pytest.mark.parametrize("key", ["Id", "Driver", "Scope"])
async def test_a_worker_filters_swarm_networks_by_the_fields_that_it_lists(
    engine: MockEngine, key: str
) -> None:
    front = a_network("front")
    local_network = twin_of(front.id, "front")

    def filtered(request: Request) -> None:
        desired = json.loads(parse_qs(urlsplit(request.path).query).get("filters", ["{}"])[0])
        found = [n for n in (LOCAL, local_network) if all(n[k.capitalize()] in v for k, v in desired.items())]
        request.say(200, found)

    engine.answers["GET /networks"] = filtered
    async with an_api(is_manager=False, runtime="docker", engine_url=engine.url) as worker:
        for shown in await worker.get("/networks"):
            found = await worker.get("/networks", filters=json.dumps({key.lower(): [shown[key]]}))

            assert found == [shown]


async def test_a_network_can_be_removed_as_soon_as_its_last_container_is_gone(engine: MockEngine) -> None:
    front, node = a_network("front", attachable=True), a_node("one", id="one")
    node.description.guests.add(endpoint_id="e1", network_id=front.id, name="box")
    local_network = twin_of(front.id, "front")
    containers = {"c1": {"Name": "box", "EndpointID": "e1"}}
    engine.answers["GET /networks"] = lambda request: request.say(200, [local_network])
    for name in ("front", str(local_network["Id"])):
        engine.answers[f"GET /networks/{name}"] = lambda r: r.say(
            200, local_network | {"Containers": containers}
        )
    async with an_api(front, node, runtime="docker", engine_url=engine.url) as api:
        status, refused = await api.send_request("DELETE", "/networks/front")
        assert status == 400
        assert refused["message"].startswith("network front is in use by container box")
        containers.clear()

        removing = asyncio.ensure_future(api.send_request("DELETE", "/networks/front"))
        await asyncio.wait([removing], timeout=0.3)
        # Only now the managers hear of it.
        await api.fixture.store.update(forget_guests)

        assert await removing == (204, None)


def forget_guests(transaction: Transaction) -> None:
    with transaction.edit(next(iter(transaction.view.nodes))) as node:
        del node.description.guests[:]


async def test_network_names_are_unique_across_the_swarm_and_the_engine(engine: MockEngine) -> None:
    bodies: list[Any] = []

    def make(request: Request) -> None:
        bodies.append(json.loads(request.body))
        request.say(201, {"Id": "f" * 64})

    engine.answers["POST /networks/create"] = make
    engine.answers["GET /networks/mine"] = lambda request: request.say(200, LOCAL)
    async with an_api(a_network("front"), runtime="docker", engine_url=engine.url) as api:
        for body in ({"Name": "front"}, {"Name": "mine", "Driver": "overlay"}):
            status, output = await api.send_request("POST", "/networks/create", body)
            assert (status, output["message"]) == (409, f"network with name {body['Name']} already exists")
        await api.post("/v1.44/networks/create", {"Name": "new"})
        await api.post("/v1.43/networks/create", {"Name": "new"})
        await api.post("/v1.44/networks/create", {"Name": ""})

    # Without a name the engine says so only where it does not look for another one.
    assert [each.get("checkduplicate") for each in bodies] == [True, None, None]


async def test_older_engines_get_several_networks_one_by_one(engine: MockEngine, api: Api) -> None:
    bodies: dict[str, Any] = {}

    def note(request: Request) -> None:
        bodies[request.route] = json.loads(request.body)
        request.say(201, {"Id": "c1", "Warnings": []})

    for path in ("/containers/create", "/networks/b/connect"):
        engine.answers[f"POST {path}"] = note
    hardware_address = "02:42:00:00:00:01"
    places = {"a": {"MacAddress": hardware_address}, "b": {"Aliases": ["y"]}}

    made = await api.post(
        "/v1.44/containers/create",
        {"Image": "i", "HostConfig": {"NetworkMode": "a"}, "NetworkingConfig": {"EndpointsConfig": places}},
        name="box",
        platform="linux/arm64",
    )

    assert made["Id"] == "c1"
    assert "POST /v1.41/containers/create?name=box&platform=linux/arm64" in map(unquote, engine.asked)
    assert bodies["/containers/create"]["NetworkingConfig"] == {"EndpointsConfig": {"a": places["a"]}}
    assert bodies["/containers/create"]["MacAddress"] == hardware_address
    assert bodies["/networks/b/connect"] == {"Container": "c1", "EndpointConfig": {"Aliases": ["y"]}}


async def test_a_prune_removes_no_named_volume_that_the_client_did_not_select(
    engine: MockEngine, api: Api
) -> None:
    unused = {
        "CreatedAt": "2026-01-01T00:00:00Z",
        "Labels": {"a": "b"},
        "UsageData": {"RefCount": 0, "Size": 5},
    }
    volumes = [
        unused | {"Name": "a" * 64},
        unused | {"Name": "b" * 64, "UsageData": {"RefCount": 1, "Size": 5}},
        unused | {"Name": "c" * 64, "Labels": None},
        unused | {"Name": "d" * 64},
        unused | {"Name": "named"},
    ]
    engine.answers["GET /volumes"] = lambda request: request.say(200, {"Volumes": []})
    engine.answers["GET /system/df"] = lambda request: request.say(200, {"Volumes": volumes})
    engine.answers[f"DELETE /volumes/{'a' * 64}"] = lambda request: request.say(204, b"")
    engine.answers[f"DELETE /volumes/{'d' * 64}"] = lambda request: request.refuse(409, "volume is in use")
    engine.answers["POST /volumes/prune"] = lambda request: request.say(200, {"VolumesDeleted": ["v"]})

    pruned = await api.post("/v1.44/volumes/prune", None, filters='{"label":{"a":true}}')
    all_unused = await api.post("/v1.44/volumes/prune", None, filters='{"all":{"true":true}}')
    older = await api.post("/v1.41/volumes/prune", None)

    assert pruned == {"VolumesDeleted": ["a" * 64], "SpaceReclaimed": 5}
    assert "GET /v1.41/system/df" in engine.asked
    assert all_unused == older == {"VolumesDeleted": ["v"]}


@pytest.mark.parametrize("newest", [(1, 41), (1, 47)])
@pytest.mark.parametrize(("filters", "named"), [("{}", []), ('{"all":{"true":true}}', ["named"])])
async def test_a_prune_spares_a_pinned_anonymous_volume(engine, api, tmp_path, newest, filters, named):
    names, volumes = ["a" * 64, "b" * 64, "named"], []
    unused = {"CreatedAt": "2026-01-01T00:00:00Z", "UsageData": {"RefCount": 0}}
    for name in names:
        (tmp_path / name).mkdir()
        labels = {} if name == "named" else {"com.docker.volume.anonymous": ""}
        volumes.append(unused | {"Name": name, "Labels": labels, "Mountpoint": f"{tmp_path}/{name}/_data"})
        engine.answers[f"DELETE /volumes/{name}"] = lambda request: request.say(204, b"")
    write_record(volumes[0], pb.UnnamedVolume(is_pinned=True))
    engine.newest = newest
    for path in ("/volumes", "/system/df"):
        engine.answers[f"GET {path}"] = lambda request: request.say(200, {"Volumes": volumes})
    engine.answers["POST /volumes/prune"] = lambda request: request.say(200, {"VolumesDeleted": names})

    pruned = await api.post("/v1.44/volumes/prune", None, filters=filters)

    assert pruned["VolumesDeleted"] == ["b" * 64, *named]


@pytest.mark.parametrize(("filters", "is_all"), [("{}", False), ('{"dangling":{"false":true}}', True)])
async def test_the_images_of_services_are_protected_during_a_prune(engine, api, filters, is_all):
    protections = []

    @asynccontextmanager
    async def protect_images(*, with_tagged):
        protections.append(with_tagged)
        yield
        protections.clear()

    api.node.protect_images = protect_images
    engine.answers["POST /images/prune"] = lambda request: request.say(200, protections)

    assert await api.post("/v1.41/images/prune", None, filters=filters) == [is_all]


async def test_a_prune_says_why_the_engine_cannot_count_its_volumes(engine: MockEngine, api: Api) -> None:
    words = "a disk usage operation is already running"
    engine.answers["GET /volumes"] = lambda request: request.say(200, {"Volumes": []})
    engine.answers["GET /system/df"] = lambda request: request.refuse(500, words)

    assert await api.send_request("POST", "/v1.44/volumes/prune") == (500, {"message": words})


async def test_containers_show_the_swarms_network_id_instead_of_the_local_one(
    engine: MockEngine, api: Api
) -> None:
    front = a_network("front")
    local_network = twin_of(front.id, "front")
    box = {
        "Id": "c1",
        "Labels": {},
        "NetworkSettings": {"Networks": {"front": {"NetworkID": local_network["Id"]}}},
    }
    engine.answers["GET /networks"] = lambda request: request.say(200, [local_network])
    engine.answers["GET /containers/json"] = lambda request: request.say(200, [box])
    engine.answers["GET /containers/c1/json"] = lambda request: request.say(200, box)

    listed = await api.get("/containers/json", filters=json.dumps({"network": [front.id]}))
    inspected = await api.get("/containers/c1/json")

    for shown in (*listed, inspected):
        assert shown["NetworkSettings"]["Networks"]["front"]["NetworkID"] == front.id
    assert any("/containers/json" in each and local_network["Id"] in each for each in engine.asked)


async def test_a_container_is_told_why_it_may_not_join_a_network_of_the_swarm(engine: MockEngine) -> None:
    front = a_network("front")
    engine.answers["POST /containers/create"] = lambda request: request.say(201, {"Id": "c1"})
    async with an_api(front, runtime="docker", engine_url=engine.url) as api:
        for reference in ("front", front.id):
            refused = await api.send_request(
                "POST", "/containers/create", {"Image": "i", "HostConfig": {"NetworkMode": reference}}
            )

            reason = "network front not manually attachable"
            assert refused == (403, {"message": f"Could not attach to network {reference}: {reason}"})
        # It may be made before the container starts.
        later = {"Image": "i", "HostConfig": {"NetworkMode": "later"}}
        assert await api.post("/containers/create", later) == {"Id": "c1"}


async def test_the_is_task_filter_separates_tasks_from_other_containers(engine: MockEngine, api: Api) -> None:
    task = {"Id": "c1", "Labels": {"com.docker.swarm.task.id": "t1"}}
    box = {"Id": "c2", "Labels": None}

    def listed(request: Request) -> None:
        request.say(200, [task] if "com.docker.swarm.task.id" in request.path else [task, box])

    engine.answers["GET /containers/json"] = listed

    assert await api.get("/containers/json", filters='{"is-task":{"true":true}}') == [task]
    assert await api.get("/containers/json", filters='{"is-task":["false"]}') == [box]


@pytest.mark.integration
async def test_a_client_disconnect_with_unread_events_closes_the_engines_event_stream(
    engine: MockEngine, api: Api
) -> None:
    is_held, gone = threading.Event(), threading.Event()

    def tell_until_nobody_reads(request: Request) -> None:
        event = json.dumps({"Type": "container", "Actor": {"ID": "x" * 1000}}).encode() + b"\n"
        request.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        request.connection.settimeout(0.5)
        with contextlib.suppress(TimeoutError):
            while True:
                request.connection.sendall(b"%x\r\n%s\r\n" % (len(event), event))
        is_held.set()
        request.connection.settimeout(None)
        with contextlib.suppress(ConnectionError):
            request.connection.recv(1)
        gone.set()
        request.close_connection = True

    engine.answers["GET /events"] = tell_until_nobody_reads
    reader, writer = await connect(api)
    writer.write(b"GET /events HTTP/1.1\r\nHost: x\r\n\r\n")
    await reader.readuntil(b"\r\n\r\n")
    assert await asyncio.to_thread(is_held.wait, 20)

    writer.transport.abort()

    assert await asyncio.to_thread(gone.wait, 20)


async def test_events_resume_when_the_engine_is_back(
    engine: MockEngine, api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "RETRY_SECONDS", 0.01)
    requested: list[str] = []

    def tell(request: Request) -> None:
        query = parse_qs(urlsplit(request.path).query)
        requested.append(query.get("since", [""])[0])
        event = {"Type": "container", "Action": f"start {len(requested)}", "timeNano": 7_000_000_000}
        # The first engine dies after it.
        request.stream(json.dumps(event).encode() + b"\n", is_whole=False)

    engine.answers["GET /events"] = tell

    async with api.client.get("/events") as response:
        reported = [json.loads(await response.content.readline())["Action"] for _ in range(2)]

    assert reported == ["start 1", "start 2"]
    assert requested[:2] == ["", "7.000000001"]


async def test_engine_and_swarm_events_are_merged_in_time_order(engine: MockEngine) -> None:
    def tell(request: Request) -> None:
        local_network = {"Type": "network", "Actor": {"ID": "e" * 64, "Attributes": {"type": "swarmlet"}}}
        reported = [
            local_network | {"Action": "create"},
            local_network | {"Action": "connect", "timeNano": 4},
            {"Type": "container", "Action": "start", "timeNano": 5, "Actor": {"ID": "c1"}},
        ]
        request.stream(b"".join(json.dumps(each).encode() + b"\n" for each in reported))

    engine.answers["GET /events"] = tell
    engine.answers["GET /networks"] = lambda request: request.say(200, [twin_of("front-id", "front")])
    async with an_api(runtime="docker", engine_url=engine.url) as api:
        await api.post("/secrets/create", {"Name": "key", "Data": "eA=="})
        until = str(int(NOW.timestamp()))

        async with api.client.get("/events", params={"since": "1", "until": until}) as response:
            reported = [json.loads(line) for line in (await response.read()).splitlines()]

        assert [each["Type"] for each in reported] == ["network", "container", "secret"]
        assert reported[0]["Actor"] == {"ID": "front-id", "Attributes": {"type": "overlay"}}
        assert reported[2]["scope"] == "swarm"
        assert reported[2]["Actor"]["Attributes"]["name"] == "key"
