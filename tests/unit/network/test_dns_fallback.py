"""Which containers get their names from the fallback, and for how long. Real queries: `tests/network`."""

import asyncio
from ipaddress import IPv4Address

import pytest

from swarmlet.network import dns_fallback
from swarmlet.network.attachments import Attachments, Endpoint
from tests.unit.network.endpoints import make_table

ENDPOINTS = [
    Endpoint("e1", "n1", "10.0.1.5/24", "web"),
    Endpoint("e2", "n2", "10.0.2.5/24", "web"),
    Endpoint("e3", "n1", "10.0.1.6/24", "broken", asks_others=False),
    Endpoint("e4", "n1", "10.0.1.7/24", "gone"),
    Endpoint("e5", "n1", "10.0.1.8/24"),
]


@pytest.mark.parametrize("is_relieved", [True, False])
async def test_the_fallback_serves_containers_until_a_daemon_returns_or_they_have_ended(
    tmp_path, monkeypatch, is_relieved
):
    running, containers, steps = {"web", "broken"}, {}, []

    class Container:
        def __init__(self, path, *, nameservers, **_):
            self.path, self.nameservers, self.callers = path, nameservers(), {}
            containers[path.name] = self

        def admit(self, network_id, address, _address6):
            self.callers[network_id] = address

        async def open(self):
            if self.path.name == "broken":
                raise OSError("too many open files")
            steps.append("opened")

        async def close(self):
            steps.append("closed")

    def check():
        if not is_relieved:
            running.pop()
        steps.append("checked")
        return is_relieved and steps.count("checked") == 2

    monkeypatch.setattr(dns_fallback, "POLL_SECONDS", 0)
    monkeypatch.setattr(dns_fallback, "Sandbox", Container)
    monkeypatch.setattr(dns_fallback, "is_sandbox", lambda path: path.name in running)
    monkeypatch.setattr(dns_fallback, "node_nameservers", lambda: ("outside",))
    monkeypatch.setattr(dns_fallback, "why_no_ipv6", str)
    saved = Attachments(tmp_path / "attachments")
    for each in ENDPOINTS:
        await saved.put(each)

    async with asyncio.timeout(10):
        await dns_fallback.stand_in(
            tmp_path / "attachments", make_table(), check, lambda: steps.append("answers")
        )

    assert {name: each.nameservers for name, each in containers.items()} == {
        "web": ("outside",),
        "broken": (),
    }
    assert containers["web"].callers == {"n1": IPv4Address("10.0.1.5"), "n2": IPv4Address("10.0.2.5")}
    rest = ["checked", "checked", "closed", "closed"] if is_relieved else ["checked", "closed"] * 2
    assert steps == ["opened", "answers", *rest]
