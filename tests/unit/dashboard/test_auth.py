"""The dashboard's login, origin checks and roles."""

import asyncio
import hashlib
from collections.abc import AsyncGenerator
from datetime import timedelta

import pytest
from aiohttp import WSServerHandshakeError

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.dashboard import shell, websocket
from swarmlet.dashboard.auth import Authenticator
from tests.builders import NOW, a_cluster, a_config, a_service
from tests.unit.control.fakes import a_spec
from tests.unit.dashboard.pages import the_pages

OPERATOR = {"role": pb.ACCESS_ROLE_OPERATOR, "name": "ann"}


async def test_a_login_link_works_once_and_its_cookie_is_hidden_from_scripts_and_other_sites() -> None:
    async with the_pages(a_cluster()) as pages:
        secret = pages.authenticator.link(pb.AccessToken(name="ann"))
        body = {"secret": secret}
        async with pages.client.post("/api/login", json=body, headers={"Origin": pages.origin}) as response:
            assert response.status == 200
            (cookie,) = response.cookies.values()
            assert cookie["httponly"] and cookie["samesite"] == "Strict"
        assert (await pages.get("/api/who"))[1] == {
            "name": "ann",
            "role": "viewer",
            "shell": False,
            "others": [],
            "heartbeatSeconds": 2,
        }

        status, refusal = await pages.post("/api/login", body)

        assert status == 401
        assert "works once" in refusal["error"]


async def test_nobody_reads_or_changes_anything_without_logging_in() -> None:
    async with the_pages(a_service("web")) as pages:
        assert (await pages.get("/api/inspect/service/web"))[0] == 401
        assert (await pages.act("service scale", id="web", replicas=0))[0] == 401
        assert (await pages.get("/api/who")) == (200, None)
        with pytest.raises(WSServerHandshakeError, match="401"):
            async with pages.tab():
                pass


@pytest.mark.parametrize(
    ("host", "is_known"),
    [
        ("localhost", True),
        ("127.0.0.1:8377", True),
        ("[::1]:8377", True),
        ("One:8377", True),
        ("swarm.example.com", True),
        ("evil.example.com", False),
        ("127.0.0.1.evil.example.com", False),
        ("", False),
        ("[", False),
    ],
)
async def test_requests_with_an_unknown_host_header_are_refused(host: str, is_known: bool) -> None:
    async with the_pages(names=("one", "swarm.example.com")) as pages:
        status, _ = await pages.get("/", Host=host)

        assert (status == 200) == is_known


@pytest.mark.parametrize("origin", ["http://evil.example.com", "null", "", "http://127.0.0.1:1"])
async def test_cross_origin_actions_and_websockets_are_forbidden(origin: str) -> None:
    async with the_pages(a_service("web")) as pages:
        await pages.log_in(**OPERATOR)

        scale = {"do": "service scale", "id": "web", "replicas": 0}
        status, _ = await pages.post("/api/act", scale, Origin=origin)

        assert status == 403
        assert pages.fixture.store.view.services.by_name("web").spec.mode.replicated.replicas == 1  # type: ignore[union-attr]
        with pytest.raises(WSServerHandshakeError, match="403"):
            await pages.client.ws_connect("/api/tab", origin=origin)


async def test_every_response_has_a_strict_content_security_policy() -> None:
    async with the_pages() as pages:
        for path in ("/", "/services/web", "/api/who", "/api/nothing", "/static/nothing"):
            async with pages.client.get(path) as response:
                policy = response.headers["Content-Security-Policy"]
                assert "default-src 'none'" in policy and "unsafe" not in policy, path
                assert response.headers["X-Content-Type-Options"] == "nosniff"
        async with pages.client.get("/shell/x") as response:
            assert "script-src 'self';" in response.headers["Content-Security-Policy"]


async def test_a_viewer_sees_no_environment_values_or_config_data_and_cannot_act() -> None:
    service = a_service("web")
    service.spec.task_template.container_spec.env.append("PASSWORD=hunter2")
    async with the_pages(service, a_config("nginx.conf")) as pages:
        await pages.log_in(name="joe")

        _, shown = await pages.get("/api/inspect/service/web")
        status, refusal = await pages.act("service rm", id="web")

        assert shown["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["PASSWORD=(shown to operators)"]
        assert status == 403
        assert refusal["error"] == "joe is not allowed to do this: it requires an operator"
        assert (await pages.get("/api/inspect/config/nginx.conf"))[1]["Spec"]["Data"] == ""

        await pages.log_in(**OPERATOR)
        assert (await pages.get("/api/inspect/config/nginx.conf"))[1]["Spec"]["Data"]


@pytest.mark.parametrize("role", [pb.ACCESS_ROLE_VIEWER, pb.ACCESS_ROLE_OPERATOR])
async def test_only_operators_see_the_options_of_volumes_and_logs(role):
    async with the_pages(a_cluster(feature_level=FEATURE_LEVEL)) as pages:
        control, spec = pages.fixture.control, a_spec("web")
        await control.create_service(pb.CreateServiceRequest(spec=spec))
        mount = spec.task_template.container_spec.mounts.add(
            type=pb.MOUNT_TYPE_VOLUME, source="a", target="/a"
        )
        spec.task_template.log_driver.name = "splunk"
        for password in ("hunter1", "hunter2"):
            mount.volume_options.driver_config.options["o"] = f"password={password}"
            spec.task_template.log_driver.options["splunk-token"] = password
            version = pages.fixture.store.view.services.by_name("web").version.index
            await control.update_service(
                pb.UpdateServiceRequest(service_id="web", version=version, spec=spec)
            )
        await pages.log_in(name="joe", role=role)

        for path in ("/api/inspect/service/web", "/api/history/web"):
            shown = str((await pages.get(path))[1])
            assert "splunk-token" in shown
            assert ("hunter" in shown) == (role == pb.ACCESS_ROLE_OPERATOR)


async def test_an_operator_needs_a_separate_permission_for_a_shell() -> None:
    async with the_pages(a_service("web")) as pages:
        await pages.log_in(**OPERATOR)
        socket = await pages.client.ws_connect("/api/shell?of=web&rows=24&columns=80", origin=pages.origin)

        assert "the right to a shell" in (await socket.receive_json())["error"]


async def test_logging_out_closes_an_open_shell(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shell, "_CHECK_SECONDS", 0.05)
    has_ended = asyncio.Event()

    async def exec(_: object) -> AsyncGenerator[pb.ExecOutput]:
        try:
            yield pb.ExecOutput(stdout=b"$ ")
            await asyncio.sleep(60)
        finally:
            has_ended.set()

    async with the_pages(a_cluster(), a_service("web")) as pages:
        monkeypatch.setattr(pages.fixture.control, "exec", exec)
        await pages.log_in(**OPERATOR, shell=True)
        socket = await pages.client.ws_connect("/api/shell?of=web&rows=24&columns=80", origin=pages.origin)
        assert await socket.receive_bytes() == b"$ "

        await pages.post("/api/logout", {})

        async with asyncio.timeout(5):
            assert "does not let you in" in (await socket.receive_json())["error"]
            await has_ended.wait()


async def test_a_token_works_until_it_is_removed_or_expires() -> None:
    async with the_pages(a_cluster()) as pages:
        control, secret = pages.fixture.control, "a secret"
        token = pb.AccessToken(name="ann", digest=hashlib.sha256(secret.encode()).digest())
        old = pb.AccessToken(name="old", digest=hashlib.sha256(b"old").digest())
        old.expires_at.FromDatetime(NOW - timedelta(seconds=1))
        for each in (token, old):
            await control.create_access_token(pb.CreateAccessTokenRequest(token=each))

        assert (await pages.post("/api/login", {"secret": "old"}))[0] == 401
        assert (await pages.post("/api/login", {"secret": "another"}))[0] == 401
        assert (await pages.post("/api/login", {"secret": secret}))[0] == 200
        assert (await pages.get("/api/who"))[1]["name"] == "ann"
        # Another manager knows the same cookie, so that a page can go on there.
        elsewhere = await Authenticator(pages.node).authenticate(secret)
        assert elsewhere is not None and elsewhere.name == "ann"

        await control.remove_access_token(pb.RemoveAccessTokenRequest(name="ann"))

        assert await pages.get("/api/who") == (200, None)
        listed = (await control.list_access_tokens(pb.ListAccessTokensRequest())).tokens
        assert [(each.name, each.digest) for each in listed] == [("old", b"")]


async def test_scripts_are_cached_as_immutable_and_html_is_not_cached() -> None:
    async with the_pages() as pages:
        async with pages.client.get("/") as response:
            text = await response.text()
            assert response.headers["Cache-Control"] == "no-store"
        script = text.partition('<script type="module" src="')[2].partition('"')[0]
        async with pages.client.get(script) as response:
            assert response.status == 200
            assert "immutable" in response.headers["Cache-Control"]
            assert response.headers["Content-Type"].startswith("text/javascript")


async def test_a_token_cookie_works_on_every_manager_and_an_encrypted_one_needs_the_pages_key() -> None:
    token = pb.AccessToken(name="ann", digest=hashlib.sha256(b"secret").digest())
    key, login = {"Swarmlet-Key": "1-2-3"}, {"secret": "secret"}
    async with the_pages(a_cluster()) as one, the_pages(fixture=one.fixture) as two:
        await one.fixture.control.create_access_token(pb.CreateAccessTokenRequest(token=token))
        await one.post("/api/login", login, **key)
        (cookie,) = one.client.session.cookie_jar
        name = f"swarmlet-{two.client.port}"

        assert (await two.get("/api/who", Cookie=f"{name}={cookie.value}", **key))[1]["name"] == "ann"
        assert (await two.get("/api/who", Cookie=f"{name}={cookie.value}"))[1] is None
        assert (await two.get("/api/who", Cookie=f"{name}=encrypted.\u00e4", **key))[1] is None
        assert (await two.get("/api/who", Cookie=f"{name}=secret"))[1]["name"] == "ann"
        status, refusal = await two.post("/api/login", login, **{"Sec-Fetch-Site": "same-origin"})
        assert status == 400 and "reload it" in refusal["error"]


async def test_a_logout_ends_all_open_tabs_that_use_the_token() -> None:
    async with the_pages(a_cluster()) as pages:
        token = pb.AccessToken(name="ann", digest=hashlib.sha256(b"anns-token").digest())
        await pages.fixture.control.create_access_token(pb.CreateAccessTokenRequest(token=token))
        await pages.post("/api/login", {"secret": "anns-token"})
        async with pages.tab() as tab, asyncio.timeout(20):
            await tab.until("snapshot")

            await pages.post("/api/logout", {})

            async for _ in tab.socket:
                pass
            assert tab.socket.close_code == websocket.LOGGED_OUT
