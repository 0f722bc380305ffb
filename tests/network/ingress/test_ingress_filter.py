"""The rules that isolate a task on the ingress network, in nftables and in iptables."""

import socket
import subprocess
from ipaddress import IPv4Interface

import pytest

from swarmlet.network.ingress.isolation import TABLE, IptablesFilter, NftablesFilter, TargetPort
from swarmlet.network.overlay_spec import mac_of
from tests.network.namespace_hosts import TCP, UDP, Client, again, can_make_namespaces, ip_batch, segment

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]

SILENCE_SECONDS = 0.3


def is_silent(client: Client, address: str, port: int, kind: socket.SocketKind) -> bool:
    with client.host.run(lambda: socket.socket(socket.AF_INET, kind)) as asking:
        asking.settimeout(SILENCE_SECONDS)
        try:
            asking.connect((address, port))
            again(asking)
        except TimeoutError:
            return True
    return False


@pytest.mark.parametrize(
    ("make", "damage"),
    [(NftablesFilter, f"nft flush table ip {TABLE}"), (IptablesFilter, "iptables -t mangle -F")],
)
def test_on_the_ingress_network_a_task_can_only_reply_and_only_from_its_target_ports(make, damage):
    with segment("task", "node") as made:
        task, node = made.hosts["task"], Client(made.hosts["node"])
        own, ports = IPv4Interface(f"{task.address}/24"), [TargetPort("tcp", 80), TargetPort("udp", 81)]
        ip_batch(task.namespace.path.name, [f"link set eth0 address {mac_of(own.ip)}"])
        for host, port, protocol in [(task, p, k) for p in (80, 81) for k in (TCP, UDP)]:
            made.serve(host, port, protocol)
        made.serve(node.host, 80)
        rules = task.run(make)
        task.run(lambda: rules.write(own, ports))
        task.run(lambda: subprocess.run(damage.split(), check=True))

        assert task.run(lambda: rules.write(own, ports, verify=True)) > 0

        assert node.send_request(task.address, 81, UDP)[0] == "task"
        assert node.pings(task.address) and Client(task).pings(node.host.address)
        assert is_silent(node, task.address, 81, socket.SOCK_STREAM)
        assert is_silent(node, task.address, 80, socket.SOCK_DGRAM)
        with pytest.raises(ConnectionRefusedError):
            Client(task).connect(node.host.address, 80)
        with node.connect(task.address, 80) as held:
            task.run(lambda: rules.write(own, []))
            assert again(held)[0] == "task"
        assert is_silent(node, task.address, 80, socket.SOCK_STREAM)
