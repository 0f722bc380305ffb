"""Behaviour common to all endpoints: versions, errors, filters, bodies and the node's role."""

import json

import pytest

from swarmlet.engineapi.params import BODY_BYTES_MAX
from tests.builders import a_node, a_service
from tests.unit.engineapi.api import an_api


@pytest.mark.parametrize("prefix", ["", "/v1.24", "/v1.41", "/v1.52"])
async def test_every_api_version_up_to_the_newest_is_accepted(prefix: str) -> None:
    async with an_api(a_service("web")) as api:
        (service,) = await api.get(f"{prefix}/services")

        assert service["Spec"]["Name"] == "web"
        assert await api.get(f"{prefix}/version")


@pytest.mark.parametrize(
    ("version", "words"),
    [
        ("1.99", "client version 1.99 is too new. Maximum supported API version is 1.52"),
        ("1.12", "client version 1.12 is too old. Minimum supported API version is 1.24, please upgrade"),
        ("1..2", "invalid API version 1..2"),
    ],
)
async def test_unsupported_api_versions_are_refused_with_dockers_message(version: str, words: str) -> None:
    async with an_api() as api:
        for path in ("services", "containers/json"):
            status, found = await api.send_request("GET", f"/v{version}/{path}")

            assert status == 400
            assert found["message"].startswith(words)


async def test_ping_reports_the_nodes_swarm_status_and_api_version() -> None:
    async with an_api() as api:
        for method, path, body in (("GET", "/_ping", b"OK"), ("HEAD", "/v1.41/_ping", b"")):
            async with api.client.request(method, path) as response:
                assert (response.status, await response.read()) == (200, body)
                assert response.headers["Api-Version"] == "1.52"
                assert response.headers["Ostype"] == "linux"
                assert response.headers["Swarm"] == "active/manager"


async def test_info_reports_the_nodes_role_in_the_swarm() -> None:
    async with an_api(a_node("one", id="one"), a_node("two")) as api:
        info = await api.get("/info")

        assert (info["Name"], info["ServerVersion"], info["OSType"]) == ("one", "1.2.3", "linux")
        assert info["Swarm"]["NodeID"] == "one"
        assert info["Swarm"]["LocalNodeState"] == "active"
        assert info["Swarm"]["RemoteManagers"] == [{"NodeID": "one", "Addr": "10.0.0.1:2377"}]


async def test_a_worker_refuses_cluster_requests_with_dockers_503() -> None:
    async with an_api(is_manager=False) as api:
        status, found = await api.send_request("GET", "/services")
        info = await api.get("/info")

        assert status == 503
        assert found["message"].startswith("This node is not a swarm manager.")
        assert info["Swarm"]["ControlAvailable"] is False


@pytest.mark.parametrize(
    "filters", ['{"name":{"web":true}}', '{"name":["web"]}', '{"label":["a=b"],"name":["we","x"]}']
)
async def test_filters_are_accepted_in_both_json_formats(filters: str) -> None:
    async with an_api(a_service("web", labels={"a": "b"}), a_service("db")) as api:
        found = await api.get("/services", filters=filters)

        assert [service["Spec"]["Name"] for service in found] == ["web"]


@pytest.mark.parametrize(
    ("filters", "words"),
    [
        ('{"colour":["red"]}', "invalid filter 'colour'"),
        ("{", "invalid filter: the parameter filters is not JSON"),
        ("[1]", "invalid filter: expected an object"),
        ('{"name":"web"}', "invalid filter 'name': expected a list of strings"),
        ('{"name":[1]}', "invalid filter 'name': expected a list of strings"),
        ('{"name":["\\ud800"]}', "invalid filter: expected strings of valid Unicode"),
    ],
)
async def test_invalid_filters_are_refused(filters: str, words: str) -> None:
    async with an_api() as api:
        status, found = await api.send_request("GET", "/services", params={"filters": filters})

        assert status == 400
        assert found["message"].startswith(words)


@pytest.mark.parametrize(
    ("body", "kind", "status", "words"),
    [
        (b'{"Name":', "application/json", 400, "invalid JSON: "),
        (b"{} {}", "application/json", 400, "invalid JSON: "),
        (b"\xff", "application/json", 400, "invalid JSON: "),
        (b"[" * 100_000, "application/json", 400, "invalid JSON: "),
        (b"[]", "application/json", 400, "the document: expected an object"),
        (
            b"{}",
            "text/plain",
            400,
            "unsupported Content-Type header (text/plain): must be 'application/json'",
        ),
        (b'{"Name":1}', "application/json", 400, "Name: expected a string"),
        (b" " * (BODY_BYTES_MAX + 1), "application/json", 413, "the request is too large"),
    ],
)
async def test_a_malformed_body_is_refused(body: bytes, kind: str, status: int, words: str) -> None:
    async with an_api() as api:
        for path in ("/services/create", "/networks/create"):
            options = {"data": body, "headers": {"Content-Type": kind}}
            if path == "/networks/create" and body == b'{"Name":1}':
                options["data"] = b'{"Name":1,"Driver":"overlay"}'
            found = await api.send_request("POST", path, **options)

            assert found[0] == status
            assert found[1]["message"].startswith(words)


async def test_an_oversized_body_is_refused_even_without_a_content_length() -> None:
    async def chunks():
        for _ in range(5):
            yield b" " * (BODY_BYTES_MAX // 4)

    async with an_api() as api:
        headers = {"Content-Type": "application/json"}
        status, found = await api.send_request("POST", "/secrets/create", data=chunks(), headers=headers)

        assert status == 413
        assert "may have 2097152 bytes" in found["message"]


async def test_container_endpoints_return_501_on_a_node_without_an_engine() -> None:
    async with an_api() as api:
        for method, path in (("GET", "/v1.41/containers/json"), ("POST", "/containers/create")):
            status, found = await api.send_request(method, path, {} if method == "POST" else None)

            assert status == 501
            assert found["message"].startswith("/containers is not implemented on this node: it has no")


async def test_a_route_unknown_to_docker_returns_404() -> None:
    async with an_api() as api:
        assert await api.send_request("GET", "/nonsense") == (404, {"message": "page not found"})
        assert await api.send_request("PUT", "/services") == (404, {"message": "page not found"})


async def test_an_internal_error_returns_500_without_details(monkeypatch: pytest.MonkeyPatch) -> None:
    async with an_api() as api:
        monkeypatch.setattr(api.fixture.control, "list_services", None)

        status, found = await api.send_request("GET", "/services")

        assert (status, found) == (500, {"message": "internal error; see the daemon's log"})


async def test_a_long_service_list_is_returned_complete() -> None:
    async with an_api(*(a_service(f"web{number}") for number in range(120))) as api:
        found = await api.get("/services", status="1")

        assert len(found) == 120
        assert json.dumps(found[0]["ServiceStatus"])
