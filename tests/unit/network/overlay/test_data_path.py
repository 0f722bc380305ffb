"""While its interface is unavailable, the data path keeps its address and uses no other route."""

from dataclasses import replace
from ipaddress import IPv4Address

import pytest

from swarmlet.api import pb
from swarmlet.network.overlay.data_path import NO_ADDRESS, DataPath
from tests.unit.network.overlay.fake_host import ADDRESS, OTHER, TUNNEL, host

__all__ = ["host"]

each_setting = pytest.mark.parametrize("configured", ["wg0", str(ADDRESS)])


@pytest.fixture
def started(host, tmp_path):
    def start(configured):
        path = DataPath(configured, tmp_path / "data-path")
        path.refresh()
        return path

    return start


@pytest.mark.parametrize(("configured", "interface"), [("wg0", "wg0"), (str(ADDRESS), "")])
def test_an_interface_or_its_address_gives_the_address_and_the_mtu(started, configured, interface):
    path = started(configured)

    assert (path.address, path.source, path.mtu, path.error) == (ADDRESS, ADDRESS, 1420, "")
    assert path.described() == pb.DataPath(addr=str(ADDRESS), interface=interface)
    assert not path.refresh()


@pytest.mark.parametrize(
    ("configured", "change", "error"),
    [
        ("wg0", {"link": None}, "interface wg0 does not exist"),
        ("wg0", {"addresses": ["fd00::2"]}, "wg0 has no IPv4 address"),
        ("wg0", {"link": replace(TUNNEL, up=False)}, "wg0 is down"),
        (str(ADDRESS), {"addresses": []}, "no interface has the data path address 10.8.0.2"),
    ],
)
def test_an_unavailable_data_path_has_no_source_address_even_after_a_daemon_restart(
    host, started, configured, change, error
):
    path = started(configured)
    vars(host).update(change)

    assert path.refresh()
    for each in (path, started(configured)):
        assert (each.address, each.source, each.mtu) == (ADDRESS, NO_ADDRESS, 1420)
        assert error in each.error

    vars(host).clear()
    assert path.refresh()
    assert (path.source, path.error) == (ADDRESS, "")


def test_a_missing_interface_does_not_inherit_the_saved_address_of_another_interface(started):
    started("wg0")

    path = started("wg1")

    assert (path.address, path.source, path.mtu) == (None, NO_ADDRESS, 0)
    assert path.described() == pb.DataPath(interface="wg1")


def test_an_address_that_was_never_local_is_treated_as_a_nat_address(started):
    path = started("192.0.2.1")

    assert (path.address, path.source, path.error) == (IPv4Address("192.0.2.1"), None, "")


def test_the_address_changes_only_when_the_interface_has_lost_it(host, started):
    path = started("wg0")

    host.addresses = (OTHER, ADDRESS)
    assert not path.refresh()
    host.addresses = (OTHER,)
    assert path.refresh() and path.source == OTHER


@each_setting
@pytest.mark.parametrize("text", ["", "[]", "{}", '{"configured": "wg0", "address": "x", "mtu": 1}'])
def test_a_corrupt_data_path_file_is_replaced(host, started, tmp_path, configured, text):
    (tmp_path / "data-path").write_text(text)
    started(configured)
    host.link = None

    assert started(configured).mtu == 1420


def test_an_unwritable_file_does_not_break_the_data_path(started, tmp_path):
    (tmp_path / "data-path").mkdir()

    assert started("wg0").source == ADDRESS
