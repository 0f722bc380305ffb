import base64
import json
import os

import pytest

from swarmlet.client.errors import CliError
from swarmlet.client.registry_auth import registry_auth

PAIR = base64.b64encode(b"me:se:cret").decode()
HUB = "https://index.docker.io/v1/"


@pytest.fixture
def configure(tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.delenv("DOCKER_AUTH_CONFIG", raising=False)

    def write(text, encoding="utf-8"):
        (tmp_path / "config.json").write_text(text, encoding=encoding)

    return write


def sent(image):
    header = registry_auth(image)
    return json.loads(base64.urlsafe_b64decode(header)) if header else None


@pytest.mark.parametrize(
    ("image", "key", "entry"),
    [
        ("r.example:5000/app", "r.example:5000", {"auth": PAIR}),
        ("r.example:5000/app", "https://r.example:5000", {"auth": PAIR}),
        ("r.example/app", "https://r.example/v1/", {"auth": PAIR}),
        ("r.example/app", "http://r.example/", {"username": "me", "password": "se:cret"}),
        ("app", HUB, {"auth": PAIR}),
    ],
)
def test_credentials_are_found_in_the_formats_of_all_docker_client_versions(configure, image, key, entry):
    configure(json.dumps({"auths": {"other.example": {"auth": "eDp5"}, key: entry}}), "utf-8-sig")

    found = sent(image)

    assert (found["username"], found["password"]) == ("me", "se:cret")


def test_credentials_from_the_environment_override_those_in_files(configure, monkeypatch):
    configure(json.dumps({"auths": {"a.example": {"auth": "eDp5"}, "b.example": {"auth": "eDp5"}}}))
    monkeypatch.setenv("DOCKER_AUTH_CONFIG", json.dumps({"auths": {"a.example": {"auth": PAIR}}}))

    assert [sent(f"{host}.example/app")["username"] for host in "ab"] == ["me", "x"]


@pytest.mark.parametrize("text", ["{", "[]", '{"auths": []}', '{"auths": {"r.example": {"auth": "%%"}}}'])
def test_a_damaged_configuration_is_reported_without_its_contents(configure, text, tmp_path):
    configure(text)

    with pytest.raises(CliError, match=r"cannot read the registry credentials in .*config\.json") as raised:
        registry_auth("r.example/app")

    assert "%%" not in str(raised.value)


@pytest.fixture
def helper(configure, tmp_path, monkeypatch):
    """Makes the user's helper one that fails with a message."""
    configure('{"credsStore": "test"}')
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    def fail(message):
        program = tmp_path / "docker-credential-test"
        program.write_text(f"#!/bin/sh\necho '{message}'\nexit 1\n")
        program.chmod(0o755)

    return fail


def test_a_credential_helper_without_credentials_is_no_failure(helper):
    helper("credentials not found in native keychain")

    assert sent("r.example/app") is None


def test_a_failing_credential_helper_is_reported_with_its_reason(helper):
    helper("the keychain is locked")

    with pytest.raises(CliError) as raised:
        registry_auth("r.example/app")

    for part in ("docker-credential-test", "r.example", "the keychain is locked"):
        assert part in str(raised.value)


@pytest.mark.parametrize(
    ("username", "login"), [("me", {"username": "me", "password": "s"}), ("<token>", {"identitytoken": "s"})]
)
def test_a_credential_helper_is_queried_for_the_registry(configure, tmp_path, monkeypatch, username, login):
    configure(json.dumps({"credHelpers": {HUB: "test"}}))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    program = tmp_path / "docker-credential-test"
    response = json.dumps({"Username": username, "Secret": "s"})
    program.write_text(f"#!/bin/sh\n[ \"$(cat)\" = {HUB} ] && echo '{response}'\n")
    program.chmod(0o755)

    assert sent("app") == {**login, "serveraddress": HUB}


def test_a_missing_credential_helper_is_named_in_the_error(configure):
    configure('{"credsStore": "absent"}')

    with pytest.raises(CliError, match="docker-credential-absent not installed"):
        registry_auth("r.example/app")


def test_a_registry_token_is_sent_despite_a_corrupt_entry_for_another_registry(configure):
    configure(json.dumps({"auths": {"other.example": {"auth": "%%"}, "r.example": {"registrytoken": "t"}}}))

    assert sent("r.example/app") == {"registrytoken": "t", "serveraddress": "r.example"}
