"""Orders from a real authority, which asks a real name server and fetches the challenge."""

import asyncio
import json
import threading
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest
from aiohttp import web
from cryptography import x509
from cryptography.x509.verification import PolicyBuilder, Store

from swarmlet.ca.root import split_certificates
from swarmlet.https.certificates import backoff, issuer, name_check
from swarmlet.store.certificates import challenge_thumbprint
from tests.freeport import free_port
from tests.pebble import Response, needs_pebble, problem, running_pebble
from tests.unit.https.certificates.leader import leading

pytestmark = [needs_pebble, pytest.mark.integration]

PORT = free_port()
SWARM, OTHER, NOBODY = "127.0.0.1", "127.0.0.2", "127.0.0.3"


@pytest.fixture(scope="module")
def shared_pebble():
    with running_pebble(http_port=PORT) as pebble:
        yield pebble


@pytest.fixture
def pebble(shared_pebble):
    shared_pebble.orders.clear()
    shared_pebble.intercept = lambda path, forward: forward()
    shared_pebble.point("shop.example.com", SWARM)
    return shared_pebble


@pytest.fixture
async def leader(pebble, monkeypatch):
    monkeypatch.setattr(name_check, "HTTP_PORT", PORT)
    monkeypatch.setattr(backoff, "UNAVAILABLE_SECONDS", (1, 1))

    async def answer(request):
        thumbprint = (
            challenge_thumbprint(leader.view)
            if request.transport.get_extra_info("sockname")[0] == SWARM
            else ""
        )
        return web.Response(text=f"{request.path.rpartition('/')[2]}.{thumbprint}")

    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    for address in (SWARM, OTHER):
        await web.TCPSite(runner, address, PORT).start()
    async with leading(issuer.default_dependencies(""), lambda: datetime.now(UTC), pebble.settings) as leader:
        yield leader
    await runner.cleanup()


async def failure_of(leader, name="shop.example.com"):
    await leader.until(lambda: leader.certificate(name).HasField("failure"))
    return leader.certificate(name).failure


async def test_a_certificate_is_ordered_once_its_name_resolves_to_the_swarm_and_then_verifies(leader, pebble):
    name = "later.example.com"
    await leader.change_cluster(lambda cluster: setattr(cluster.spec.acme, "email", "ann@example.com"))
    await leader.route(name)

    for addresses, reason in (
        ((), "has no address in DNS"),
        ((NOBODY,), f"points to {NOBODY}, where port 80 does not answer"),
        ((SWARM, OTHER), f"points to {OTHER}, where another server answers"),
    ):
        pebble.point(name, *addresses)
        await leader.until(lambda reason=reason: str(leader.state(name)) == f"pending: {name} {reason}")
    assert pebble.orders == []
    pebble.point(name, SWARM)
    issued = await leader.valid(name)

    leaf, *chain = split_certificates(issued.chain_pem.encode())
    verifier = PolicyBuilder().store(Store(split_certificates(pebble.root.read_bytes())))
    verifier.build_server_verifier(x509.DNSName(name)).verify(leaf, chain)
    assert pebble.orders == [name]


@pytest.mark.parametrize("step", ["/order-plz", "/chalZ/", "/finalize-order/", "/certZ/"])
async def test_next_leader_resumes_the_order_whose_response_was_lost(leader, pebble, step):
    arrived, replaced = threading.Event(), threading.Event()

    def hold(path, forward):
        response = forward()
        if path.startswith(step) and response.status < 300 and not arrived.is_set():
            arrived.set()
            replaced.wait(60)
            return Response(502, [], b"")
        return response

    pebble.intercept = hold
    await leader.route("shop.example.com")
    assert await asyncio.to_thread(arrived.wait, 60)
    await leader.replace()
    replaced.set()

    await leader.valid("shop.example.com")
    assert pebble.orders == ["shop.example.com"]


async def test_failed_challenge_is_explained_in_the_authority_s_words(leader, pebble):
    pebble.point("shop.example.com", OTHER)
    await leader.change_cluster(lambda cluster: setattr(cluster.spec.acme, "skip_check", True))
    await leader.route("shop.example.com")

    failure = await failure_of(leader)

    assert "could not verify the name: The key authorization file" in failure.message
    assert failure.retry_at.seconds - failure.time.seconds >= 180
    assert not leader.certificate("shop.example.com").HasField("order")


@pytest.mark.parametrize("form", ["seconds", "date"])
async def test_a_rate_limit_is_respected_for_as_long_as_the_ca_specifies(leader, pebble, form):
    until = datetime.now(UTC) + timedelta(days=2)
    header = ("Retry-After", "172800" if form == "seconds" else format_datetime(until, usegmt=True))
    limited = problem(429, "rateLimited", "too many certificates", header)
    pebble.intercept = lambda path, forward: limited if path == "/order-plz" else forward()
    await leader.route("shop.example.com")

    failure = await failure_of(leader)

    assert failure.message.endswith("limits the rate: too many certificates")
    assert failure.rate_limited and -2 <= failure.retry_at.seconds - until.timestamp() < 90
    assert not leader.view.cluster().acme_account.backoff_until.seconds


@pytest.mark.parametrize(
    ("path", "response", "message"),
    [
        ("/dir", Response(502, [], b"<html>Bad Gateway</html>"), "has failed: HTTP status 502"),
        ("/dir", Response(200, [], b"<html>Welcome</html>"), "does not answer as an ACME directory does"),
        ("/dir", Response(200, [], b"[]"), "does not answer as an ACME directory does"),
        ("/dir", Response(503, [("Retry-After", "1")], b""), "limits the rate: HTTP status 503"),
        ("/my-order/", problem(500, "serverInternal", "database down"), "has failed: database down"),
    ],
)
async def test_a_ca_that_was_down_gets_one_order_when_it_is_back(leader, pebble, path, response, message):
    pebble.intercept = lambda asked, forward: response if asked.startswith(path) else forward()
    await leader.route("shop.example.com")

    assert message in (await failure_of(leader)).message
    pebble.intercept = lambda path, forward: forward()

    await leader.valid("shop.example.com")
    assert pebble.orders == ["shop.example.com"]


@pytest.mark.parametrize(
    ("field", "value", "message"),
    [
        ("ca_cert", "", "--acme-ca-cert"),
        (
            "directory_url",
            f"https://{NOBODY}:{PORT}/dir",
            f"cannot reach {NOBODY}:{PORT}: Connection refused",
        ),
    ],
    ids=["root", "address"],
)
async def test_failure_message_names_a_wrong_ca_certificate_or_directory_url(leader, field, value, message):
    await leader.change_cluster(lambda cluster: setattr(cluster.spec.acme, field, value))
    await leader.route("shop.example.com")

    assert message in (await failure_of(leader)).message


async def test_the_ca_can_request_an_early_renewal(leader, pebble, monkeypatch):
    windows = [{"start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z"}]
    later = {"start": "2090-01-01T00:00:00Z", "end": "2090-01-02T00:00:00Z"}

    def with_renewal_info(path, forward):
        if path.startswith("/renewal/"):
            return Response(200, [], json.dumps({"suggestedWindow": (windows or [later]).pop()}).encode())
        response = forward()
        if path == "/dir":
            directory = {**json.loads(response.body), "renewalInfo": pebble.directory_url[:-3] + "renewal"}
            return response._replace(body=json.dumps(directory).encode())
        return response

    pebble.intercept = with_renewal_info
    monkeypatch.setattr(issuer, "RENEWAL_INFO_SECONDS", (0.5, 0.5))
    await leader.route("shop.example.com")
    first = await leader.valid("shop.example.com")

    await leader.until(lambda: leader.certificate("shop.example.com").issued.key_pem != first.key_pem)


@pytest.mark.parametrize(("node", "may_work"), [(SWARM, True), (NOBODY, False), ("127.0.0.4", True)])
async def test_an_unresponsive_public_address_is_treated_as_possibly_the_swarms_nat(
    leader, pebble, monkeypatch, node, may_work
):
    monkeypatch.setattr(name_check, "_is_public", lambda address: address == "127.0.0.4")
    await leader.change_cluster(lambda cluster: setattr(cluster.acme_account, "thumbprint", "print"))
    pebble.point("nat.example.com", "127.0.0.4")

    check = await name_check.check_name("nat.example.com", "print", pebble.resolver, [node])

    assert check.problem and check.may_work == may_work


async def test_without_a_configured_resolver_names_use_the_hosts_resolver(leader):
    await leader.change_cluster(lambda cluster: setattr(cluster.acme_account, "thumbprint", "print"))

    check = await name_check.check_name("localhost", "print", "", [])

    # Nothing listens at ::1.
    assert SWARM in check.addresses and (check.may_work or not check.problem)


async def test_a_challenge_that_stays_pending_and_refuses_a_second_answer_is_polled(leader, pebble):
    """Let's Encrypt does so while it validates. Pebble shows "processing" instead."""
    answers = []

    def validate_slowly(path, forward):
        response = forward()
        is_validating = len(answers) == 1
        if path.startswith("/chalZ/") and b"badNonce" not in response.body:
            answers.append(path)
            if is_validating:
                nonce = next(header for header in response.headers if header[0] == "Replay-Nonce")
                return problem(409, "conflict", "a validation is under way", nonce)
        elif is_validating and response.status == 200 and path.startswith(("/authZ/", "/my-order/")):
            body = json.loads(response.body) | {"status": "pending"}
            for challenge in body.get("challenges", ()):
                challenge["status"] = "pending"
            return response._replace(body=json.dumps(body).encode())
        return response

    name = "slow.example.com"
    pebble.point(name, SWARM)
    pebble.intercept = validate_slowly
    await leader.route(name)

    await leader.until(
        lambda: leader.certificate(name).failure.count or leader.certificate(name).issued.names
    )

    assert (leader.certificate(name).failure.message, len(answers)) == ("", 2)
