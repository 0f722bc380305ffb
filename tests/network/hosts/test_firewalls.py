"""Swarms behind firewalls: every host drops all packets but those to the ports that were opened."""

from collections.abc import Iterator

import pytest

from tests.e2e.labs import Commands, running_hosts

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(300)]

IMAGE = "firewall-test:1"
NODES = ("manager1", "manager2", "manager3")
OPENED = {
    "for Docker Swarm": ("2377, 7946", "7946, 4789"),
    "for Swarmlet 0.1": ("2377, 2378", "4789"),
}


@pytest.fixture(scope="module")
def lab() -> Iterator[Commands]:
    with running_hosts("--managers", "3", images=[IMAGE]) as commands:
        yield commands


def put_up_firewall(lab: Commands, node: str, tcp: str, udp: str) -> None:
    """It keeps no state, so that it also cuts the connections that exist."""
    rules = f"""
        table inet firewall
        delete table inet firewall
        table inet firewall {{
            chain input {{
                type filter hook input priority 0
                iifname != "eth0" accept
                tcp dport {{ {tcp} }} accept
                tcp sport {{ {tcp} }} accept
                udp dport {{ {udp} }} accept
                counter drop
            }}
        }}
    """
    lab.lab("exec", node, "--", "nft", rules)


@pytest.mark.parametrize("opened", OPENED)
def test_a_swarm_forms_serves_and_fails_over_behind_a_firewall(lab: Commands, opened: str) -> None:
    first, *others = NODES
    for node in NODES:
        lab.swarmlet("swarm", "leave", "--force", node=node)
    for node in NODES:
        put_up_firewall(lab, node, *OPENED[opened])

    lab.swarmlet("swarm", "init", node=first)
    join = lab.swarmlet("swarm", "join-token", "manager", node=first).split()
    for node in others:
        lab.swarmlet("swarm", "join", *join[-3:], node=node)

    # Through a follower, which forwards to the leader.
    through = Commands(lab.directory, host=f"unix://{lab.directory / others[0] / 'swarmlet.sock'}")
    through.swarmlet("network", "create", "--driver", "overlay", "back")
    on_first, on_last = (("--constraint", f"node.hostname=={node}") for node in (first, others[-1]))
    through.create("server", "--network", "back", *on_first, IMAGE, "sleep", "3600")
    ping = "until busybox ping -c 1 -W 1 tasks.server >/dev/null; do sleep 1; done; echo reached; sleep 3600"
    through.create("client", "--network", "back", *on_last, IMAGE, "sh", "-c", ping)
    through.until(
        lambda: "reached" in through.swarmlet("service", "logs", "client"), "packets on the overlay"
    )

    lab.lab("cut", first)
    try:
        through.until(lambda: new_leader(through, first), "another leader")
        through.create("afterwards", *on_last, IMAGE, "sleep", "3600")
    finally:
        lab.lab("heal", first)


def new_leader(commands: Commands, former: str) -> bool:
    leaders = [row["Hostname"] for row in commands.rows("node", "ls") if row["ManagerStatus"] == "Leader"]
    return leaders not in ([], [former])
