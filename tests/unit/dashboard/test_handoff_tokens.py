"""Handoff tokens, with which a session continues on another manager when its own is lost."""

import hashlib
import time
from dataclasses import replace

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Unauthenticated
from swarmlet.dashboard import handoff_tokens
from swarmlet.dashboard.auth import SESSION_SECONDS, Authenticator
from tests.builders import a_cluster, a_node
from tests.unit.control.fakes import ControlFixture, FakeConsensus, make_fixture
from tests.unit.dashboard.pages import Manager, the_pages

KEY = b"a key of all managers"
VIEWER = pb.AccessToken(name="joe")


def authenticators(fixture: ControlFixture) -> tuple[Authenticator, Authenticator]:
    one, two = (Authenticator(Manager(fixture, name), lambda: KEY) for name in ("one", "two"))
    return one, two


async def test_a_handed_off_session_keeps_its_role_and_expiry() -> None:
    one, two = authenticators(make_fixture(a_cluster()))
    cookie = await one.enter(one.link(VIEWER))

    there = await two.enter(await one.pass_on(cookie))

    assert await two.authenticate(there) == VIEWER
    found = handoff_tokens.read(await two.pass_on(there), KEY)
    assert found is not None
    assert found.session_ends == pytest.approx(time.time() + SESSION_SECONDS, abs=5)


async def test_a_handoff_token_works_once_and_not_after_logout(monkeypatch) -> None:
    one, two = authenticators(make_fixture(a_cluster()))
    cookie = await one.enter(one.link(VIEWER))
    first, second = await one.pass_on(cookie), await one.pass_on(cookie)
    await two.enter(first)
    await one.leave(cookie)

    for authenticator, used in ((two, first), (one, second)):
        with pytest.raises(Unauthenticated):
            await authenticator.enter(used)
    assert await one.pass_on(cookie) == ""

    monkeypatch.setattr(time, "time", lambda now=time.time: now() + handoff_tokens.PASS_SECONDS + 1)
    with pytest.raises(Unauthenticated):
        await two.enter(second)


async def test_a_handoff_token_cannot_be_forged_without_the_managers_key() -> None:
    one, two = authenticators(make_fixture(a_cluster()))
    found = handoff_tokens.read(await one.pass_on(await one.enter(one.link(VIEWER))), KEY)
    assert found is not None
    operator = replace(found, role=pb.ACCESS_ROLE_OPERATOR)
    real = handoff_tokens.write(operator, KEY)
    for forged in (
        handoff_tokens.write(operator, b"another key"),
        real[:-4] + "AAAA",
        "A" * 100,
        "é" * 100,
        "=" * 44,
    ):
        with pytest.raises(Unauthenticated):
            await two.enter(forged)

    keyless = Authenticator(Manager(make_fixture(a_cluster())), bytes)
    assert await keyless.pass_on(await keyless.enter(keyless.link(VIEWER))) == ""
    with pytest.raises(Unauthenticated):
        await keyless.enter(handoff_tokens.write(operator, b""))


async def test_removing_an_access_token_ends_its_handed_off_sessions() -> None:
    fixture = make_fixture(a_cluster())
    one, two = authenticators(fixture)
    token = pb.AccessToken(name="ann", digest=hashlib.sha256(b"a secret").digest())
    await fixture.control.create_access_token(pb.CreateAccessTokenRequest(token=token))
    cookie = await one.enter("a secret")
    there, later = await two.enter(await one.pass_on(cookie)), await one.pass_on(cookie)
    known = await two.authenticate(there)
    assert known is not None and known.name == "ann"

    await fixture.control.remove_access_token(pb.RemoveAccessTokenRequest(name="ann"))

    assert await two.authenticate(there) is None
    with pytest.raises(Unauthenticated):
        await two.enter(later)


async def test_the_content_security_policy_allows_connections_only_to_managers() -> None:
    consensus = FakeConsensus("one", ["one", "two", "three"])
    for member, address in zip(consensus.members, ("127.0.0.2", "127.0.0.3", "192.0.2.7"), strict=True):
        member.address = f"{address}:2377"
    nodes = [a_node(name, id=name, role=pb.NODE_ROLE_MANAGER) for name in ("one", "two", "three")]
    async with the_pages(
        fixture=make_fixture(a_cluster(), *nodes, consensus=consensus), names=("one.test",)
    ) as pages:
        port = pages.client.port
        async with pages.client.get("/") as response:
            # Without TLS nothing but loopback is served.
            policy = response.headers["Content-Security-Policy"]
            assert f"connect-src 'self' http://127.0.0.3:{port};" in policy

        await pages.log_in()
        _, who = await pages.get("/api/who")
        assert who["others"] == [{"name": "two", "url": f"http://127.0.0.3:{port}"}]
        async with pages.client.get("/api/here", headers={"Origin": "http://127.0.0.3"}) as response:
            assert (response.status, await response.read()) == (204, b"")


async def test_a_new_root_ca_ends_link_logins_on_all_managers_but_not_token_logins() -> None:
    fixture, keys = make_fixture(a_cluster()), [KEY]
    token = pb.AccessToken(name="ann", digest=hashlib.sha256(b"a token").digest())
    await fixture.control.create_access_token(pb.CreateAccessTokenRequest(token=token))
    one, two = (Authenticator(Manager(fixture, name), lambda: keys[-1]) for name in ("one", "two"))
    here = await one.enter(one.link(VIEWER))
    there, by_token = [await two.enter(await one.pass_on(cookie)) for cookie in (here, "a token")]
    unused = one.link(VIEWER), await one.pass_on(here)

    keys.append(b"the key of the new root")

    assert await one.authenticate(here) is None and await two.authenticate(there) is None
    for secret in unused:
        with pytest.raises(Unauthenticated):
            await one.enter(secret)
    assert await two.authenticate(by_token) is not None
