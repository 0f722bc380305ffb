"""A node still publishes ports if the kernel lacks an optional feature."""

import socket
from unittest import mock

from structlog.testing import capture_logs

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.ingress import host_firewall, ipv6_host_mode
from swarmlet.network.ingress.namespace import INNER_END


def test_a_host_without_nftables_warns_once_of_its_firewall_rules(monkeypatch):
    monkeypatch.setattr(host_firewall, "RuleTable", mock.Mock(side_effect=FailedPrecondition("no nftables")))
    rules, kernel = host_firewall.DockersAddress("link0", INNER_END.ip), mock.Mock(get_addr=lambda **_: [])

    with capture_logs() as logged:
        repairs = [rules.settle(kernel) for _ in range(3)]

    assert repairs == [0, 0, 0]
    assert [(each["log_level"], each["reason"]) for each in logged] == [("warning", "no nftables")]


async def test_a_container_that_can_get_no_ipv6_address_sees_its_node_as_the_client(monkeypatch):
    namespace = mock.Mock(call=mock.Mock(side_effect=OSError("IPv6 is turned off")))
    monkeypatch.setattr(ipv6_host_mode, "SocketNamespace", lambda _: namespace)
    dialer = ipv6_host_mode.ContainerDialer("sandbox", [80])

    with capture_logs() as logged:
        await dialer.prepare()

    assert dialer.preserving(socket.SOCK_STREAM, mock.Mock(), ("2001:db8::1", 40000)) is None
    assert [each["reason"] for each in logged] == ["IPv6 is turned off"]
    namespace.close.assert_called_once()
