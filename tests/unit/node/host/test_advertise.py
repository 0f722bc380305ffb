"""Which address a node advertises, initially and after a restart of its daemon."""

import asyncio
import os
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from pyroute2 import IPRoute

from swarmlet.api.errors import InvalidArgument
from swarmlet.network.netlink import namespaces
from swarmlet.node import address_watch
from swarmlet.node.config import DaemonConfig
from swarmlet.node.host.advertise import (
    advertise_address,
    check_data_path,
    exposure_warnings,
    nat_warnings,
    requested_listen_address,
    with_choice,
    with_current_address,
    with_data_path,
)
from swarmlet.node.state.directory import Membership

BEFORE = Membership("node", "cluster", "10.0.0.1:2377", ("10.0.0.1:2377", "10.0.0.2:2377"))


def config(*, listen: str = "0.0.0.0:2377", advertise: str = "") -> DaemonConfig:
    return DaemonConfig(Path("/state"), Path("/socket"), listen_addr=listen, advertise_addr=advertise)


def test_an_advertise_address_without_a_port_gets_the_listeners_port() -> None:
    assert advertise_address("10.0.0.9", "0.0.0.0:2400") == "10.0.0.9:2400"
    assert advertise_address("", "10.0.0.9:2400") == "10.0.0.9:2400"
    assert advertise_address("lo", "0.0.0.0:2400") == "127.0.0.1:2400"


@pytest.mark.parametrize("host", ["0.0.0.0", "10.0.0.9", "[::]"])
def test_a_listen_address_that_is_only_a_port_gets_the_host_of_the_daemon(host: str) -> None:
    assert requested_listen_address(":4545", config(listen=f"{host}:2377")) == f"{host}:4545"


def test_an_interface_may_have_a_port_and_a_colon_in_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = [("eth0", "10.0.0.3"), ("eth0", "10.0.0.4"), ("eth0:1", "10.0.0.5")]
    monkeypatch.setattr("swarmlet.node.host.advertise._ipv4_addresses", lambda: iter(addresses))

    assert advertise_address("eth0:2500", "0.0.0.0:2400") == "10.0.0.3:2500"
    assert advertise_address("eth0:1", "0.0.0.0:2400") == "10.0.0.5:2400"
    assert advertise_address("eth0:1:2500", "0.0.0.0:2400") == "10.0.0.5:2500"


@pytest.mark.parametrize("requested", ["0.0.0.0", "host.example", "10.0.0.300", "lo:", "lo:port", "lo:99999"])
def test_an_unusable_advertise_address_is_refused(requested: str) -> None:
    with pytest.raises(InvalidArgument, match="advertise address must be a non-zero IP address"):
        advertise_address(requested, "0.0.0.0:2377")


@pytest.mark.parametrize(
    "flags", [config(advertise="10.0.0.7"), config(listen="10.0.0.7:2377"), config(advertise="10.0.0.7:2377")]
)
def test_a_restart_with_another_address_updates_the_advertised_address(flags: DaemonConfig) -> None:
    found = with_current_address(BEFORE, flags)

    assert found.advertise_addr == "10.0.0.7:2377"
    assert found.managers == ("10.0.0.7:2377", "10.0.0.2:2377")
    assert with_current_address(found, flags) == found


def test_an_address_set_by_a_command_is_kept_until_the_daemon_is_given_another() -> None:
    chosen = replace(BEFORE, advertise_addr="192.0.2.1:2377", chosen_beside="10.0.0.7")

    assert with_current_address(chosen, config(advertise="10.0.0.7")) == chosen
    moved = with_current_address(chosen, config(advertise="10.0.0.8"))
    assert (moved.advertise_addr, moved.chosen_beside) == ("10.0.0.8:2377", None)


def test_without_flags_the_address_changes_only_if_the_host_has_a_single_candidate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    addresses = [("eth0", "10.0.0.3"), ("eth1", "10.0.1.3")]
    monkeypatch.setattr("swarmlet.node.host.advertise._ipv4_addresses", lambda: iter(addresses))
    monkeypatch.setattr("psutil.net_if_stats", lambda: {n: SimpleNamespace(isup=True) for n, _ in addresses})

    assert with_current_address(BEFORE, config()) == BEFORE
    del addresses[1]
    assert with_current_address(BEFORE, config()).advertise_addr == "10.0.0.3:2377"


def test_only_addresses_that_other_hosts_can_reach_are_candidates(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = [
        ("lo", "127.0.0.1"),
        ("eth0", "169.254.10.1"),
        ("eth1", "10.0.0.3"),
        ("eth2", "10.0.9.9"),
        ("docker0", "172.17.0.1"),
    ]
    states = {name: SimpleNamespace(isup=name != "eth2") for name, _ in addresses}
    monkeypatch.setattr("swarmlet.node.host.advertise._ipv4_addresses", lambda: iter(addresses))
    monkeypatch.setattr("psutil.net_if_stats", lambda: states)

    assert advertise_address("", "0.0.0.0:2377") == "10.0.0.3:2377"


def test_a_flag_value_that_is_not_an_address_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="advertise address"):
        with_current_address(BEFORE, config(advertise="nowhere"))


@pytest.mark.parametrize("text", ["0.0.0.0", "127.0.0.1", "fd00::1", "10.0.0.1:4789", "10.0.0.300", "a b"])
def test_a_data_path_is_an_ipv4_address_or_an_interface(text):
    with pytest.raises(InvalidArgument, match="data path address must be a non-zero"):
        check_data_path(text, may_appear=True)


def test_only_the_daemons_flag_may_name_an_interface_that_does_not_exist_yet():
    check_data_path("later0", may_appear=True)

    with pytest.raises(InvalidArgument, match='"later0" is not among the interfaces'):
        check_data_path("later0")


def test_a_data_path_is_kept_until_the_daemon_is_given_another(tmp_path):
    config = DaemonConfig(state_dir=tmp_path, socket=tmp_path / "s", advertise_addr="192.0.2.1")
    joined = with_data_path(Membership("node", "cluster", "192.0.2.1:2377"), "wg0", config)

    assert with_current_address(joined, config).data_path_addr == "wg0"
    assert with_current_address(joined, replace(config, data_path_addr="eth1")).data_path_addr == ""


def test_the_error_for_joining_from_an_address_the_host_lacks_names_the_flag() -> None:
    (warning,) = nat_warnings("172.31.0.2:2377", "203.0.113.7")

    assert "--advertise-addr" in warning and "203.0.113.7" in warning
    for seen_from in ("", "172.31.0.2", "127.0.0.1", "::ffff:172.31.0.2", "2001:db8::1"):
        assert nat_warnings("172.31.0.2:2377", seen_from) == []


def test_overlay_traffic_over_a_public_address_gets_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = [("eth0", "11.0.0.1"), ("tailscale0", "100.64.0.1")]
    monkeypatch.setattr("swarmlet.node.host.advertise._ipv4_addresses", lambda: iter(addresses))
    public = replace(BEFORE, advertise_addr="11.0.0.1:2377")

    for exposed in (public, replace(BEFORE, data_path_addr="eth0")):
        (warning,) = exposure_warnings(exposed, config(), "docker")
        assert "11.0.0.1 is a public address" in warning
    for private in (BEFORE, replace(public, data_path_addr="tailscale0")):
        assert exposure_warnings(private, config(), "docker") == []
    assert exposure_warnings(public, config(), "process") == []


def test_a_listener_on_the_advertised_address_follows_an_address_change() -> None:
    listening = replace(BEFORE, listen_addr="10.0.0.1:2400", listen_beside="0.0.0.0:2377")

    assert with_current_address(listening, config(advertise="10.0.0.8")).listen_addr == "10.0.0.8:2400"


def test_a_listener_stays_on_the_host_when_a_routers_address_is_advertised() -> None:
    listening = Membership("node", "cluster", "127.0.0.1:2377")
    listening = replace(listening, listen_addr="127.0.0.1:2377", listen_beside="0.0.0.0:2377")

    moved = with_current_address(listening, config(advertise="192.0.2.10"))

    assert (moved.advertise_addr, moved.listen_addr) == ("192.0.2.10:2377", "127.0.0.1:2377")


@pytest.mark.parametrize(
    ("requested", "later", "expected"),
    [
        ("eth1", ["10.0.0.8"], "10.0.0.8:2377"),
        ("eth1:2377", ["10.0.0.8"], "10.0.0.8:2377"),
        ("eth1", ["10.0.0.8", "10.0.0.1"], "10.0.0.1:2377"),
        ("eth1", ["169.254.3.4"], "10.0.0.1:2377"),
        ("eth1", [], "10.0.0.1:2377"),
        ("10.0.0.1", ["10.0.0.8"], "10.0.0.1:2377"),
    ],
)
async def test_a_node_follows_the_address_of_the_interface_that_a_command_named(
    monkeypatch, requested, later, expected
):
    addresses = [("eth1", "10.0.0.1")]
    monkeypatch.setattr("swarmlet.node.host.advertise._ipv4_addresses", lambda: iter(addresses))
    joined = with_choice(replace(BEFORE, was_local=True), requested, config())
    addresses[:] = [("eth0", "10.9.0.1"), *(("eth1", address) for address in later)]

    started = await address_watch.with_start_address(joined, config())

    assert started.advertise_addr == expected
    assert started.chosen_interface == joined.chosen_interface


@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
@pytest.mark.parametrize("nonlocal_bind", [True, False])
@pytest.mark.parametrize(("flag", "chosen_beside"), [("10.0.0.1", None), ("", "")])
def test_an_address_bound_through_nonlocal_bind_is_not_reported_as_lost(nonlocal_bind, flag, chosen_beside):
    """With ip_nonlocal_bind, release 0.10 has recorded a router's address as the host's own."""
    saved = replace(BEFORE, was_local=True, chosen_beside=chosen_beside)

    def check():
        with IPRoute() as kernel:
            kernel.link("set", index=1, state="up")
        Path("/proc/sys/net/ipv4/ip_nonlocal_bind").write_text(str(int(nonlocal_bind)))

        started = asyncio.run(address_watch.with_start_address(saved, config(advertise=flag)))

        swarm = SimpleNamespace(membership=started, manager=None)
        assert address_watch._has_lost_address(swarm) is not nonlocal_bind

    namespaces.scratch(check)


async def test_a_single_manager_returns_to_an_address_that_was_missing_at_one_boot(monkeypatch):
    lan, tunnel = ("eth0", "10.0.0.1"), ("wg0", "10.9.0.1")
    membership, advertised = replace(BEFORE, managers=(BEFORE.advertise_addr,)), []

    for addresses in ([tunnel], [tunnel], [tunnel, lan], [tunnel, lan]):
        monkeypatch.setattr("swarmlet.node.host.advertise._host_addresses", addresses.copy)
        membership = await address_watch.with_start_address(replace(membership, was_local=True), config())
        advertised.append(membership.advertise_addr)

    assert advertised == ["10.9.0.1:2377"] * 2 + ["10.0.0.1:2377"] * 2


@pytest.mark.parametrize(("source", "expected"), [("", "10.0.0.1:2377"), ("10.0.0.3", "10.0.0.3:2377")])
async def test_a_node_starts_at_its_hosts_only_address_if_that_reaches_a_manager(
    monkeypatch: pytest.MonkeyPatch, source: str, expected: str
) -> None:
    monkeypatch.setattr("swarmlet.node.host.advertise._host_addresses", lambda: [("eth0", "10.0.0.3")])
    monkeypatch.setattr(address_watch, "_source_towards", AsyncMock(return_value=source))

    started = await address_watch.with_start_address(replace(BEFORE, was_local=True), config())

    assert started.advertise_addr == expected


async def test_a_manager_with_a_new_address_moves_once_another_manager_has_booted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    source_towards = AsyncMock(side_effect=["", "", "10.0.0.3"])
    monkeypatch.setattr("swarmlet.node.host.advertise._host_addresses", lambda: [("eth0", "10.0.0.3")])
    monkeypatch.setattr(address_watch, "_source_towards", source_towards)
    monkeypatch.setattr(address_watch, "is_here", lambda host: host == "10.0.0.3")
    monkeypatch.setattr(address_watch, "CHECK_SECONDS", 0)
    swarm = Mock(membership=replace(BEFORE, was_local=True))
    swarm.manager.raft.members = BEFORE.managers
    move = AsyncMock(side_effect=InterruptedError)

    with pytest.raises(InterruptedError):
        async with asyncio.timeout(5):
            await address_watch.watch_address(lambda: swarm, config(), move)

    move.assert_awaited_once_with(swarm, "10.0.0.3:2377")
    assert source_towards.await_count == 3
