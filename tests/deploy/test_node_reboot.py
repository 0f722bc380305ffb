"""`node reboot` under load through a route, and over a tunnel, on machines with systemd."""

import re
import shutil
import subprocess
from collections import Counter

import pytest

from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until
from tests.deploy.routed_site import IMAGE, NODES, STACK, routed_site

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(3600)]

SERVER = b"""
import http.server, sys, time
http.server.socket.getfqdn = str
time.sleep(3)
http.server.ThreadingHTTPServer((sys.argv[1], 8000), http.server.BaseHTTPRequestHandler).serve_forever()
"""
WITH_DATABASE = f"""{STACK}
  db:
    image: {IMAGE}
    command: busybox sh -c 'echo start >>/data/starts; exec busybox sleep 9999'
    stop_grace_period: 1s
    volumes: ["data:/data"]
    x-swarmlet: {{pin_volumes: true}}
volumes:
  data:
"""


def reboot_all(client, load, failures_by_turn, kill_at_reboot=0):
    """Returns the output. Moves the failed requests of each node's turn into `failures_by_turn`."""
    output = ""
    with client.start("node reboot --all") as command:
        for line in command.stdout:
            print(line, end="", flush=True)  # noqa: T201 - shown if the test fails
            output += line
            if done := re.fullmatch(r"(\w+) was rebooted.\n", line):
                failures_by_turn[done[1]] = [load.failures.pop(0) for _ in range(len(load.failures))]
                print(Counter(each[0] for each in failures_by_turn[done[1]]), flush=True)  # noqa: T201
            if kill_at_reboot and output.count(": rebooting\n") == kill_at_reboot:
                command.kill()
    assert kill_at_reboot or command.returncode == 0, output
    return output


def test_all_hosts_reboot_once_despite_an_interruption_and_the_others_serve_meanwhile():
    with routed_site(WITH_DATABASE) as site:
        client, failures_by_turn = site.client, {}
        place_of_db = "service ps --filter desired-state=running --format '{{.Node}}' shop_db"
        home = client.swarmlet(place_of_db).strip()
        roles = client.swarmlet("node ls --format '{{.Hostname}} {{.ManagerStatus}}'")
        client.sh("node2", "touch /run/reboot-required")
        until(lambda: '"swarmlet node reboot node2"' in client.swarmlet("node ls"), "node2 asks", pause=5)

        with client.machines.rebooting() as rebooted, site.load(*NODES) as load:
            first = reboot_all(client, load, failures_by_turn, kill_at_reboot=2)
            second = reboot_all(client, load, failures_by_turn)

        assert first.startswith(f"service shop_db stops, and waits for {home}, which has its data\n")
        assert f"{site.host(rebooted[0])}: was rebooted by the run that was interrupted" in second
        assert sorted(rebooted) == list(NODES) and f"{rebooted[-1]} Leader" in roles
        assert [each for turn in NODES for each in failures_by_turn[turn] if each[0] != turn] == []
        assert load.failures == [] and min(load.served[name] for name in NODES) > 20
        assert site.nodes() == [f"{name} Ready Active manager" for name in NODES]
        assert client.swarmlet(place_of_db).strip() == home
        assert client.swarmlet("service exec shop_db busybox cat /data/starts") == "start\n" * 2
        assert "reboot" not in client.swarmlet("node ls")
        labels = client.swarmlet(f"node inspect --format '{{{{len .Spec.Labels}}}}' {' '.join(NODES)}")
        assert labels == "1\n" * 3


@pytest.fixture
def over_tunnel():
    """Yields the client of two nodes that are joined over WireGuard, and run tasks as processes."""
    if not (shutil.which("wg") and shutil.which("wireguard-go")):
        pytest.skip("not installed: wireguard-tools and wireguard-go")
    keys = {name: subprocess.check_output(["wg", "genkey"], text=True) for name in ("node1", "node2")}
    with machines_in_memory() as machines, client_of(machines) as client:
        client.boot(*keys)
        for own, peer in (("node1", "node2"), ("node2", "node1")):
            public = subprocess.check_output(["wg", "pubkey"], input=keys[peer], text=True)
            config = (
                f"[Interface]\nAddress = 10.88.0.{own[-1]}/24\nListenPort = 51820\nPrivateKey = {keys[own]}"
                f"[Peer]\nPublicKey = {public}AllowedIPs = 10.88.0.{peer[-1]}/32\n"
                f"Endpoint = {machines.address(peer)}:51820\n"
            )
            client.sh(own, "cat >/etc/wireguard/wg0.conf", config.encode())
            client.sh(own, "cat >/srv/server.py", SERVER)
            client.sh(own, "cat >/etc/tmpfiles.d/tun.conf", b"d /dev/net\nc /dev/net/tun 0600 - - - 10:200\n")
            client.sh(own, "systemd-tmpfiles --create tun.conf; systemctl enable --now wg-quick@wg0")
            client.sh(
                own, "systemctl mask docker; echo SWARMLET_OPTIONS=--runtime=process >/etc/default/swarmlet"
            )
        flags = f"{SHARED_KERNEL} --advertise-addr wg0 --data-path-addr wg0"
        client.swarmlet(f"swarm init {flags} --dispatcher-heartbeat 3s root@{machines.address('node1')}")
        client.swarmlet(f"node add {flags} root@{machines.address('node2')}")
        yield client


def test_tasks_move_away_before_the_tunnel_closes(over_tunnel):
    client = over_tunnel
    client.swarmlet(
        "service create -q --name web --replicas 8 --publish 8080:8000 "
        "web /usr/bin/python3 /srv/server.py '{{.Task.Address}}'"
    )
    with client.machines.rebooting():
        client.swarmlet("node reboot node2")
    errors = client.swarmlet("service ps --no-trunc --format '{{.Error}}' web")
    client.swarmlet("service rm web")
    assert not errors.strip(), "tasks ended with their host instead of moving away"
