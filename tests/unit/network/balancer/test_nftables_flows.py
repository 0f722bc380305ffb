"""Which conntrack flows to virtual IPs are deleted, with fakes of nftables and conntrack."""

from ipaddress import ip_address
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from swarmlet.network.balancer.nftables import IPV4, IPV6, Family, NftablesOfFamily
from swarmlet.network.virtual_services import VirtualService
from tests.unit.network.conntrack import Conntrack, Flow


@pytest.mark.parametrize(("family", "network"), [(IPV4, "10.0.0."), (IPV6, "fd00::")])
def test_udp_flows_to_a_task_that_ended_while_the_daemon_was_down_are_deleted(
    family: Family, network: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    vip, caller, there, gone, other = (f"{network}{number}" for number in range(2, 7))
    conntrack = Conntrack()
    conntrack.install(monkeypatch, tmp_path)
    held, direct = Flow(vip, there), Flow(other, other, client_port=40001)
    conntrack.flows = {held, direct, Flow(vip, gone, client_port=40002)}
    nft = MagicMock()
    backends = [[{"concat": [vip, turn]}, backend] for turn, backend in enumerate((there, gone))]
    nft.table.return_value = [{"map": {"name": "backends_2", "elem": backends}}]
    monkeypatch.setattr("swarmlet.network.netfilter.ruletable.Nft", lambda: nft)
    successor = NftablesOfFamily(family)

    successor.sync([VirtualService(ip_address(vip), ip_address(caller), (ip_address(there),))])

    assert conntrack.flows == {held, direct}
