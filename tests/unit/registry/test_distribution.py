"""Image lookups at a fake registry with token authentication, and at faulty registries."""

import base64
import json
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from swarmlet.registry.distribution import (
    DOCUMENT_BYTES_MAX,
    NOBODY,
    Credentials,
    RegistryDenied,
    RegistryError,
    look_up,
)
from swarmlet.registry.endpoints import Endpoint, endpoints
from swarmlet.registry.reference import ImageReference
from swarmlet.util import enginesettings
from tests.unit.registry.manifests import DIGEST, LIST
from tests.unit.registry.memory_registry import Answer, answering, authority

PASSWORD = "hush"


@pytest.fixture
def registry() -> Iterator[str]:
    """Gives `team/web:1` to who comes with a token, and tokens to user `web` and to who has logged in."""

    def response(path: str, request: BaseHTTPRequestHandler) -> Answer:
        if path.startswith("/token"):
            requested = parse_qs(urlsplit(path).query)
            if request.command == "POST":
                requested = parse_qs(request.rfile.read(int(request.headers["Content-Length"])).decode())
            basic = f"Basic {base64.b64encode(f'web:{PASSWORD}'.encode()).decode()}"
            is_known = request.headers["Authorization"] == basic or requested.get("refresh_token") == ["kept"]
            assert requested["scope"] == ["repository:team/web:pull"]
            return (200, {}, b'{"token": "abc"}') if is_known else (401, {}, b"")
        if request.headers["Authorization"] != "Bearer abc":
            realm = f"http://{request.headers['Host']}/token"
            return 401, {"WWW-Authenticate": f'Bearer realm="{realm}",service="test"'}, b""
        return (200, {}, LIST) if path == "/v2/team/web/manifests/1" else (404, {}, b"{}")

    with answering(response) as address:
        yield address


@pytest.mark.integration
@pytest.mark.parametrize(
    "credentials",
    [
        Credentials("web", PASSWORD),
        Credentials(identity_token="kept"),
        Credentials.from_header(base64.urlsafe_b64encode(b'{"registrytoken": "abc"}')),
    ],
)
def test_an_image_is_looked_up_with_a_token(registry: str, credentials: Credentials) -> None:
    found = look_up(ImageReference.parse(f"{registry}/team/web:1"), credentials)

    assert (found.digest, found.platforms) == (DIGEST, (("linux", "amd64"), ("linux", "arm")))
    assert found.media_type == "application/vnd.oci.image.index.v1+json"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("image", "credentials", "text"),
    [
        ("team/web:1", Credentials("web", "wrong-one"), "does not accept the credentials"),
        ("team/web:1", NOBODY, "denies access to .* without credentials"),
        ("team/web:2", Credentials("web", PASSWORD), "has no 127"),
    ],
)
def test_a_refusal_is_reported_without_the_credentials(
    registry: str, image: str, credentials: Credentials, text: str
) -> None:
    with pytest.raises(RegistryError, match=text) as raised:
        look_up(ImageReference.parse(f"{registry}/{image}"), credentials)

    assert "wrong-one" not in str(raised.value)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"<html>", "something else than a manifest"),
        (b'{"schemaVersion": 1}', "a manifest of an old kind"),
        (b" " * (DOCUMENT_BYTES_MAX + 1), "more than a manifest can be"),
    ],
)
def test_a_malformed_response_is_a_registry_error(body: bytes, text: str) -> None:
    with answering(lambda _path, _request: (200, {}, body)) as address:
        with pytest.raises(RegistryError, match=text):
            look_up(ImageReference.parse(f"{address}/web"))


@pytest.mark.integration
@pytest.mark.parametrize("has_proxy", [False, True])
def test_a_login_without_tls_goes_to_the_loopback_address_that_was_checked(
    registry: str, monkeypatch: pytest.MonkeyPatch, has_proxy: bool
) -> None:
    address, port = registry.split(":")
    answers, resolve = iter([address]), socket.getaddrinfo

    def changing(host, *args, **options):
        return resolve(next(answers, "127.0.0.2") if host == "r.invalid" else host, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", changing)
    for name in ("http_proxy", "https_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.2:{port}" if has_proxy else "")

    found = look_up(ImageReference.parse(f"r.invalid:{port}/team/web:1"), Credentials("web", PASSWORD))

    assert found.digest == DIGEST


def test_a_manifest_that_does_not_match_the_requested_digest_is_refused() -> None:
    with answering(lambda _path, _request: (200, {}, LIST)) as address:
        with pytest.raises(RegistryError, match="another image than was asked for"):
            look_up(ImageReference.parse(f"{address}/web@sha256:{'0' * 64}"))


def test_a_lookup_times_out_if_the_registry_does_not_respond() -> None:
    silence = threading.Event()

    def never(_path: str, _request: BaseHTTPRequestHandler) -> Answer:
        silence.wait()
        return 200, {}, b""

    with answering(never) as address:
        with pytest.raises(RegistryError, match="does not answer"):
            look_up(ImageReference.parse(f"{address}/web"), seconds_max=0.2)
        silence.set()


def test_a_connection_failure_is_reported_with_its_cause() -> None:
    with answering(lambda _path, _request: (200, {}, b"")) as address:
        pass

    with pytest.raises(RegistryError, match=f"cannot connect to {address}: .*Connection refused"):
        look_up(ImageReference.parse(f"{address}/web"))


@pytest.mark.integration
@pytest.mark.parametrize(
    "challenge",
    [
        'Bearer realm="http://{host}/token",service="test",scope="a,b", Basic realm="test"',
        'Basic realm="test", Bearer realm="http://{host}/token"',
        "basic realm=test",
        'Negotiate, Basic realm="test"',
    ],
)
def test_one_supported_scheme_among_several_auth_challenges_is_enough(challenge: str) -> None:
    """As Gitea offers both."""
    basic = f"Basic {base64.b64encode(b'web:pw').decode()}"

    def response(path: str, request: BaseHTTPRequestHandler) -> Answer:
        if path.startswith("/token"):
            return 200, {}, b'{"token": "abc"}'
        if request.headers["Authorization"] in ("Bearer abc", basic):
            return 200, {}, LIST
        return 401, {"WWW-Authenticate": challenge.format(host=request.headers["Host"])}, b""

    with answering(response) as address:
        found = look_up(ImageReference.parse(f"{address}/web"), Credentials("web", "pw"))

    assert found.digest == DIGEST


@pytest.mark.integration
def test_a_registry_is_verified_against_the_systems_cas_and_all_of_the_engines_cas(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "certs.d" / "r"
    folder.mkdir(parents=True)
    companies, partners = (authority(folder / name) for name in ("company.crt", "partner.crt"))
    (folder / "company.crt").rename(tmp_path / "system.crt")
    (folder / "empty.crt").touch()
    monkeypatch.setattr("swarmlet.util.authorities._BUNDLES", (tmp_path / "system.crt",))

    for issue in (companies, partners):
        with answering(lambda _path, _request: (200, {}, LIST), issue(tmp_path)) as address:
            trusted = Endpoint(f"https://{address}", authorities=tuple(sorted(folder.glob("*.crt"))))
            monkeypatch.setattr("swarmlet.registry.distribution.endpoints", lambda _host, it=trusted: [it])
            assert look_up(ImageReference.parse(f"{address}/web")).digest == DIGEST

            strange = Endpoint(f"https://{address}", authorities=(folder / "empty.crt",))
            monkeypatch.setattr("swarmlet.registry.distribution.endpoints", lambda _host, it=strange: [it])
            if issue is partners:
                with pytest.raises(RegistryError, match="certificate verify failed"):
                    look_up(ImageReference.parse(f"{address}/web"))


def test_a_registry_is_trusted_by_its_own_certificate_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    issue = authority(tmp_path / "unknown.crt")
    with answering(lambda _path, _request: (200, {}, LIST), issue(tmp_path)) as address:
        trusted = Endpoint(f"https://{address}", authorities=(tmp_path / "unknown-server.pem",))
        monkeypatch.setattr("swarmlet.registry.distribution.endpoints", lambda _host: [trusted])

        assert look_up(ImageReference.parse(f"{address}/web")).digest == DIGEST


@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
def test_an_insecure_registry_needs_no_certificate_whatever_the_environment_trusts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, _ = (authority(tmp_path / name) for name in ("own.crt", "company.crt"))
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(tmp_path / "company.crt"))
    with answering(lambda _path, _request: (200, {}, LIST), own(tmp_path)) as address:
        insecure = Endpoint(f"https://{address}", verify=False)
        monkeypatch.setattr("swarmlet.registry.distribution.endpoints", lambda _host: [insecure])

        assert look_up(ImageReference.parse(f"{address}/web")).digest == DIGEST


@pytest.mark.integration
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_no_proxy_is_used_for_a_local_registry(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_path: str, _request: BaseHTTPRequestHandler) -> Answer:
        return 502, {}, b""

    with answering(refuse) as proxy, answering(lambda _path, _request: (200, {}, LIST)) as address:
        monkeypatch.setenv("http_proxy", f"http://{proxy}")
        monkeypatch.delenv("no_proxy", raising=False)
        monkeypatch.delenv("NO_PROXY", raising=False)
        here = Endpoint(f"http://{host}:{address.rpartition(':')[2]}")
        monkeypatch.setattr("swarmlet.registry.distribution.endpoints", lambda _host: [here])

        assert look_up(ImageReference.parse(f"{address}/web")).digest == DIGEST


@pytest.mark.integration
def test_an_image_missing_from_a_mirror_is_requested_from_the_registry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen: list[str | None] = []

    def without(_path: str, request: BaseHTTPRequestHandler) -> Answer:
        seen.append(request.headers["Authorization"])
        return 401, {"WWW-Authenticate": "Basic realm=mirror"}, b""

    with answering(without) as mirror, answering(lambda _path, _request: (200, {}, LIST)) as hub:
        found = [Endpoint(f"http://{mirror}", is_mirror=True), Endpoint(f"http://{hub}")]
        monkeypatch.setattr("swarmlet.registry.distribution.endpoints", lambda _host: found)

        assert look_up(ImageReference.parse("web:1"), Credentials("web", PASSWORD)).digest == DIGEST

    assert seen == [None, None]  # without TLS it gets no credentials
    with pytest.raises(RegistryError, match=r"cannot connect to the mirror http.*; .* docker\.io"):
        look_up(ImageReference.parse("web:1"))


def test_a_missing_tag_on_a_plain_http_registry_is_reported_without_tls_errors(registry: str) -> None:
    with pytest.raises(RegistryError, match=f"^{registry} has no {registry}/team/web:2$"):
        look_up(ImageReference.parse(f"{registry}/team/web:2"), Credentials("web", PASSWORD))


@pytest.mark.parametrize("status", [200, 503])
def test_a_token_request_has_no_manifest_accept_header_and_its_error_status_is_reported(status: int) -> None:
    def response(path: str, request: BaseHTTPRequestHandler) -> Answer:
        if path.startswith("/token"):
            return 406 if "manifest" in request.headers["Accept"] else status, {}, b'{"token": "abc"}'
        if request.headers["Authorization"] == "Bearer abc":
            return 200, {}, LIST
        return 401, {"WWW-Authenticate": f'Bearer realm="http://{request.headers["Host"]}/token"'}, b""

    with answering(response) as address:
        if status == 200:
            assert look_up(ImageReference.parse(f"{address}/web")).digest == DIGEST
            return
        with pytest.raises(RegistryError, match=f"token service of {address} answers with status {status}"):
            look_up(ImageReference.parse(f"{address}/web"))


def test_a_registry_is_queried_through_the_engines_proxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("http_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    monkeypatch.setattr(enginesettings, "DIRECTORY", tmp_path)
    monkeypatch.setattr(enginesettings, "PID_FILE", tmp_path / "none")
    monkeypatch.setattr("swarmlet.registry.distribution.endpoints", lambda host: [Endpoint(f"http://{host}")])
    requested: list[str] = []

    with answering(lambda path, _request: requested.append(path) or (200, {}, LIST)) as proxy:
        (tmp_path / "daemon.json").write_text(json.dumps({"proxies": {"http-proxy": f"http://{proxy}"}}))

        assert look_up(ImageReference.parse("registry.invalid/web")).digest == DIGEST

    assert requested == ["http://registry.invalid/v2/web/manifests/latest"]


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize(
    "setup",
    ["remote", "redirected", "trusted", "loopback", "subnet", "listed", "registry listed", "no login"],
)
def test_a_loopback_registrys_token_service_on_another_host_needs_verified_tls_for_a_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str, setup: str
) -> None:
    tls = authority(tmp_path / "ca.crt")(tmp_path) if scheme == "https" else None
    if setup != "loopback":
        # The token service's address then stands for another host.
        monkeypatch.setattr("swarmlet.registry.endpoints._LOOPBACK_NETWORKS", ())
    if setup == "trusted":
        monkeypatch.setattr("swarmlet.util.authorities._BUNDLES", (tmp_path / "ca.crt",))
    logins: list[bytes] = []

    def token(_path: str, request: BaseHTTPRequestHandler) -> Answer:
        logins.append(request.rfile.read(int(request.headers["Content-Length"] or 0)))
        return 200, {}, b'{"token": "abc"}'

    def response(path: str, request: BaseHTTPRequestHandler) -> Answer:
        if path == "/token":
            request.rfile.read(int(request.headers["Content-Length"]))
            return 307, {"Location": f"{scheme}://{service}/token"}, b""
        if request.headers["Authorization"] == "Bearer abc":
            return 200, {}, LIST
        realm = f"{scheme}://{name if setup == 'redirected' else service}/token"
        return 401, {"WWW-Authenticate": f'Bearer realm="{realm}"'}, b""

    with answering(token, tls) as service, answering(response, tls) as address:
        name = address.replace("127.0.0.1", "localhost")
        listed = {"subnet": ["127.0.0.0/24"], "listed": [service], "registry listed": [name]}.get(setup, [])
        (tmp_path / "daemon.json").write_text(json.dumps({"insecure-registries": listed}))
        local = Endpoint(f"{scheme}://{name}", verify=False, addresses=(ip_address("127.0.0.1"),))
        monkeypatch.setattr(
            "swarmlet.registry.distribution.endpoints",
            lambda host: [local] if host == name and name not in listed else endpoints(host, tmp_path),
        )
        image = ImageReference.parse(f"{name}/web")
        credentials = NOBODY if setup == "no login" else Credentials(identity_token="kept")

        if setup in ("remote", "redirected") or (setup, scheme) == ("trusted", "http"):
            with pytest.raises(RegistryError, match=f"without verified TLS .* add {service} to"):
                look_up(image, credentials)
            assert logins == []
        else:
            assert look_up(image, credentials).digest == DIGEST


@contextmanager
def token_registry(token: str, *, is_public: bool, redirect: str = "") -> Iterator[tuple[str, list[str]]]:
    """Yields a registry that wants its own token, and all authorizations and bodies that it gets."""
    received: list[str] = []

    def response(path: str, request: BaseHTTPRequestHandler) -> Answer:
        authorization = request.headers["Authorization"]
        body = request.rfile.read(int(request.headers["Content-Length"] or 0)).decode()
        received.extend(filter(None, (authorization, body)))
        if path.startswith("/token"):
            is_allowed = is_public or authorization or body
            return (200, {}, json.dumps({"token": token}).encode()) if is_allowed else (401, {}, b"")
        if token and authorization != f"Bearer {token}":
            return 401, {"WWW-Authenticate": f'Bearer realm="http://{request.headers["Host"]}/token"'}, b""
        if redirect:
            return 307, {"Location": f"http://{redirect}{path}"}, b""
        return 200, {"Docker-Content-Digest": DIGEST}, LIST

    with answering(response) as address:
        yield address, received


LOGINS = [Credentials("web", PASSWORD), Credentials(identity_token="kept")]


@pytest.mark.integration
@pytest.mark.parametrize("known_digest", ["", DIGEST], ids=["GET", "HEAD"])
@pytest.mark.parametrize(
    ("credentials", "front_token"),
    [
        *((login, "") for login in (NOBODY, *LOGINS, Credentials(registry_token="front"))),
        *((login, "front") for login in (*LOGINS, Credentials(registry_token="front"))),
    ],
)
def test_a_redirect_target_registry_gets_only_its_own_token(
    credentials: Credentials, front_token: str, known_digest: str
) -> None:
    with (
        token_registry("target", is_public=True) as (target, received),
        token_registry(front_token, is_public=False, redirect=target) as (front, _),
    ):
        image = look_up(ImageReference.parse(f"{front}/web"), credentials, known_digest=known_digest)

    assert (image.digest, received) == (DIGEST, ["Bearer target"])


@pytest.mark.integration
@pytest.mark.parametrize("credentials", LOGINS)
def test_a_private_image_behind_a_redirect_gets_no_login_and_advice_that_works(
    credentials: Credentials,
) -> None:
    with (
        token_registry("target", is_public=False) as (target, received),
        token_registry("", is_public=False, redirect=target) as (front, _),
    ):
        with pytest.raises(RegistryDenied, match=f"use the image's name at {target}"):
            look_up(ImageReference.parse(f"{front}/web"), credentials)

        assert received == []
        assert look_up(ImageReference.parse(f"{target}/web"), credentials).digest == DIGEST
