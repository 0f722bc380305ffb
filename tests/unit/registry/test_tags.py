"""Checks of followed tags, at a registry in memory."""

import base64
import json
import os

import pytest

from swarmlet.registry import credentials
from swarmlet.registry.tags import check_tag
from tests.unit.registry.manifests import DIGEST, LIST
from tests.unit.registry.memory_registry import answering

RIGHT = f"Basic {base64.b64encode(b'web:fresh').decode()}"
EXPIRED = credentials.encode({"username": "web", "password": "expired"})


@pytest.fixture(autouse=True)
def no_login(tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.delenv("DOCKER_AUTH_CONFIG", raising=False)


def private(_, request):
    if request.headers["Authorization"] != RIGHT:
        return 401, {"WWW-Authenticate": 'Basic realm="test"'}, b""
    return 200, {}, LIST


@pytest.mark.integration
@pytest.mark.parametrize(("known", "methods"), [(DIGEST, ["HEAD"]), ("sha256:0", ["HEAD", "GET"])])
async def test_the_manifest_is_only_pulled_when_the_digest_is_new(known, methods):
    seen = []

    def response(_, request):
        seen.append(request.command)
        return 200, {"Docker-Content-Digest": DIGEST}, LIST

    with answering(response) as address:
        found = await check_tag(f"{address}/web:1", [], known)

    assert (found.digest, found.image is None, seen) == (DIGEST, known == DIGEST, methods)


@pytest.mark.parametrize(("header", "seconds"), [("120", 120), ("soon", 0)])
async def test_a_rate_limit_is_recognized_with_its_retry_delay(header, seconds):
    with answering(lambda *_: (429, {"Retry-After": header}, b"")) as address:
        found = await check_tag(f"{address}/web:1", [], DIGEST)

    assert (found.is_rate_limited, found.retry_seconds) == (True, seconds)


async def test_a_credential_helper_renews_expired_credentials(tmp_path, monkeypatch):
    helper = tmp_path / "docker-credential-cloud"
    helper.write_text("""#!/bin/sh\ncat >/dev/null; echo '{"Username": "web", "Secret": "fresh"}'\n""")
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    with answering(private) as address:
        (tmp_path / "config.json").write_text(json.dumps({"credHelpers": {address: "cloud"}}))

        found = await check_tag(f"{address}/web:1", [EXPIRED], "")

    assert found.image.name == f"{address}/web:1@{DIGEST}"
    assert credentials.decode(found.login)["password"] == "fresh"
    assert found.denied_logins == (EXPIRED,)


async def test_a_denial_says_what_to_do_and_shows_no_password():
    with answering(private) as address:
        found = await check_tag(f"{address}/web:1", [EXPIRED], "")

    assert "denies access" in found.error
    assert "--with-registry-auth" in found.error
    assert "expired" not in repr(found)
