"""Lookups of images in a registry that wants a login, for stacks and single services."""

import base64
import hashlib
import json
from types import SimpleNamespace

import pytest

from swarmlet.registry import credentials
from tests.unit.cli.commands.stack.deployments import deploy
from tests.unit.registry.memory_registry import answering

pytestmark = pytest.mark.integration


@pytest.fixture
def registry(cluster, tmp_path, monkeypatch):
    """With the stack `shop` deployed from it, by a user with the password "first"."""
    cluster.runtime = "docker"
    state = SimpleNamespace(password="first", pushes=0)

    def manifest():
        return json.dumps({"manifests": [], "push": state.pushes}).encode()

    def respond(_path, request):
        if request.headers["Authorization"] != f"Basic {_pair(state.password)}":
            return 401, {"WWW-Authenticate": 'Basic realm="test"'}, b""
        return 200, {}, manifest()

    def log_in(password):
        auths = {address: {"auth": _pair(password)}} if password else {}
        (tmp_path / "config.json").write_text(json.dumps({"auths": auths}))

    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.delenv("DOCKER_AUTH_CONFIG", raising=False)
    with answering(respond) as address:
        state.log_in, state.image = log_in, f"{address}/web:1"
        state.newest = lambda: f"{state.image}@sha256:{hashlib.sha256(manifest()).hexdigest()}"
        state.stack = f"services: {{web: {{image: '{state.image}'}}}}"
        log_in("first")
        deploy(cluster, state.stack, "--detach", "--with-registry-auth")
        state.pushes += 1
        yield state


def _pair(password):
    return base64.b64encode(f"web:{password}".encode()).decode()


def stored(cluster):
    container = cluster.fixture.store.view.services.by_name("shop_web").spec.task_template.container_spec
    return container.image, credentials.decode(container.pull_auth)["password"]


def test_the_services_stored_login_resolves_a_newly_pushed_image(cluster, registry):
    registry.log_in("")

    output = deploy(cluster, registry.stack, "--detach")

    assert stored(cluster) == (registry.newest(), "first")
    assert "--with-registry-auth" not in output


def test_the_users_login_resolves_the_digest_but_is_not_stored_without_the_flag(cluster, registry):
    registry.password = "second"
    registry.log_in("second")

    output = deploy(cluster, registry.stack, "--detach")

    assert stored(cluster) == (registry.newest(), "first")
    assert "add --with-registry-auth" in output


def test_a_login_that_fails_does_not_replace_one_that_works(cluster, registry):
    registry.log_in("wrong")

    result = cluster.run(
        "service", "update", "-d", "--with-registry-auth", "--image", registry.image, "shop_web"
    )

    assert stored(cluster) == (registry.newest(), "first")
    assert "the stored one stays" in result.output


@pytest.mark.parametrize("flag", ["--detach", "--dry-run"])
def test_keeping_the_old_digest_because_a_login_is_missing_is_an_error(cluster, registry, flag):
    registry.password = "second"
    before = cluster.versions()

    output = deploy(cluster, registry.stack, flag, fails=True)
    result = cluster.run("service", "update", flag, "--image", registry.image, "shop_web")

    assert result.exit_code == 1
    for text in (output, result.output):
        assert "service shop_web would stay on its old image" in text and "--with-registry-auth" in text
    assert cluster.versions() == before


def test_another_registry_never_gets_the_services_login(cluster, registry):
    seen = []

    def respond(_path, request):
        seen.append(request.headers["Authorization"])
        return 401, {"WWW-Authenticate": 'Basic realm="test"'}, b""

    with answering(respond) as other:
        result = cluster.run("service", "update", "-d", "--image", f"{other}/web:1", "shop_web")

    assert "--with-registry-auth" in result.output
    assert set(seen) == {None}


@pytest.mark.parametrize("is_logged_in", [False, True])
def test_a_rate_limit_names_the_flag_that_lifts_it(cluster, registry, tmp_path, is_logged_in):
    responses = [(429, {}, b"")]

    with answering(lambda *_: responses.pop() if responses else (200, {}, b'{"manifests": []}')) as hub:
        auths = {hub: {"auth": _pair("first")}} if is_logged_in else {}
        (tmp_path / "config.json").write_text(json.dumps({"auths": auths}))
        result = cluster.run("service", "create", "-d", f"{hub}/web:1")

    assert "--with-registry-auth" in result.output
    assert ("limits the rate" in result.output) != is_logged_in


def test_a_kept_image_of_another_registry_does_not_get_the_login_for_the_files_image(cluster, registry):
    cluster.run("service", "update", "-d", "--no-resolve-image", "--image", "ci.invalid/web:2", "shop_web")

    deploy(cluster, registry.stack, "--detach", "--with-registry-auth", "--resolve-image", "changed")

    container = cluster.service("shop_web").spec.task_template.container_spec
    assert (container.image, container.pull_auth) == ("ci.invalid/web:2", b"")
