"""The DNS challenge and external account binding with a real authority, dns-lexicon and name server."""

import asyncio
import base64
import os
import socket
import threading
from datetime import UTC, datetime

import psutil
import pytest

from swarmlet.api import pb
from swarmlet.https.certificates import dns_challenge, dns_provider, issuer
from swarmlet.https.certificates.acme_secrets import dns_options
from swarmlet.https.certificates.outside import ProviderError
from tests.builders import a_secret, make_store
from tests.knot import needs_knot, running_knot
from tests.pebble import Response, needs_pebble, running_pebble
from tests.unit.https.certificates.leader import leading

pytestmark = [needs_pebble, needs_knot]

WILDCARD, RECORD = "*.home.example.com", "_acme-challenge.home.example.com"
KEY, OTHER_KEY = (base64.urlsafe_b64encode(byte * 32).decode().rstrip("=") for byte in (b"\xfb", b"x"))


@pytest.fixture(scope="module")
def knot():
    with running_knot() as knot:
        yield knot


@pytest.fixture
def pebble(knot):
    with running_pebble(resolver=knot.server, binding_keys={"ann": KEY}) as pebble:
        yield pebble


@pytest.fixture
async def leader(pebble, knot, monkeypatch):
    monkeypatch.setattr(dns_challenge, "SETTLE_SECONDS", (0, 0))
    async with leading(issuer.default_dependencies(""), lambda: datetime.now(UTC), pebble.settings) as leader:
        await leader.use_secret("dns_secret", knot.credentials, dns_provider="ddns")
        yield leader


async def create(knot, credentials, provider="ddns", name=RECORD):
    """Returns the error."""
    options = dns_options(make_store(a_secret("dns", credentials.encode())).view, "dns")
    record = pb.ChallengeRecord(name=name, value="value", provider=provider)
    with pytest.raises(ProviderError) as raised:
        await dns_provider.LexiconProvider().create(record, options, knot.server)
    return str(raised.value)


@pytest.mark.integration
async def test_an_eab_account_gets_a_wildcard_and_the_next_leader_removes_its_dns_record(
    leader, pebble, knot
):
    answered, replaced = threading.Event(), threading.Event()

    def hold(path, forward):
        response = forward()
        if path.startswith("/chalZ/") and response.status < 300 and not answered.is_set():
            answered.set()
            replaced.wait(60)
            return Response(502, [], b"")
        return response

    pebble.intercept = hold
    await leader.route(WILDCARD)
    await leader.until(lambda: "--acme-eab-kid" in leader.state(WILDCARD).error)
    await leader.use_secret("eab_secret", OTHER_KEY, eab_key_id="ann")
    await leader.until(lambda: "has refused" in leader.state(WILDCARD).error)
    assert OTHER_KEY not in leader.state(WILDCARD).error

    await leader.use_secret("eab_secret", KEY + "\r\n")
    assert await asyncio.to_thread(answered.wait, 60), leader.state(WILDCARD)
    await leader.replace()
    assert knot.texts() == [RECORD]
    replaced.set()

    assert (await leader.valid(WILDCARD)).names == [WILDCARD]
    await leader.until(lambda: not leader.certificate(WILDCARD).challenge_records)
    assert (knot.texts(), pebble.orders) == ([], [WILDCARD])


@pytest.mark.integration
async def test_failures_of_the_provider_are_explained_without_credentials(knot):
    wrong = base64.b64encode(b"wrong" * 6).decode()

    errors = await asyncio.gather(
        create(knot, knot.credentials.replace(knot.key, wrong)),
        create(knot, f"{knot.credentials}hush=="),
        create(knot, knot.credentials, name="_acme-challenge.example.org"),
        create(knot, f"LEXICON_DDNS_AUTH_TOKEN={knot.key}"),
    )

    assert errors[0].startswith(f"DNS provider ddns did not create {RECORD}: ") and "signature" in errors[0]
    assert errors[1].endswith("unknown option; use AUTH_TOKEN, DDNS_SERVER")
    assert "cannot find the zone" in errors[2]
    assert "missing or malformed" in errors[3]
    assert not any(text in error for text in (wrong, knot.key, "hush") for error in errors)
    assert knot.texts() == []


@pytest.mark.integration
async def test_a_hung_dns_provider_is_killed_and_delays_all_waiting_names_by_one_timeout(knot, monkeypatch):
    monkeypatch.setattr(dns_provider, "TIMEOUT_SECONDS", 2)
    provider, requests, run = dns_provider.LexiconProvider(), [], dns_provider._run
    monkeypatch.setattr(dns_provider, "_run", lambda request: requests.append(request) or run(request))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        server = f"http://127.0.0.1:{silent.getsockname()[1]}"
        options = {"pdns_server": server, "auth_token": "hush"}
        record = pb.ChallengeRecord(name=RECORD, value="value", provider="powerdns")
        calls = (provider.create(record, options, knot.server) for _ in range(5))

        errors = await asyncio.gather(*calls, return_exceptions=True)

    assert all(str(error).endswith("no response within 2 s") for error in errors)
    assert len(requests) == 1
    # Children of other tests may be zombies, or end meanwhile.
    children = (
        each.info for each in psutil.process_iter(["ppid", "cmdline"]) if each.info["ppid"] == os.getpid()
    )
    assert not [each for each in children if "lexicon_call" in " ".join(each["cmdline"] or ())]


def test_credentials_are_redacted_from_errors_in_every_encoding():
    # Not while tests are collected: lexicon has modules that warn whenever they are inspected.
    from swarmlet.https.certificates.lexicon_call import redacted

    options = {"auth_token": "hmac:acme:a+b/c d=", "auth_password": "back\\slash"}
    text = "403 for https://dns.test/a%2Bb/c%20d%3D?sign=derived with a+b/c d= and 'back\\\\slash'"

    assert redacted(text, options) == "403 for https://dns.test/*** with *** and '***'"
