"""Networks as a user types them, on three managers whose tasks are processes."""

from __future__ import annotations

import json

from tests.e2e.labs import SLEEPER, Commands


def inspect(cluster: Commands, noun: str, name: str) -> dict[str, object]:
    (found,) = json.loads(cluster.swarmlet(noun, "inspect", name))
    assert isinstance(found, dict)
    return found


def test_a_new_cluster_has_dockers_networks(calm: Commands) -> None:
    rows = {row["Name"]: (row["Driver"], row["Scope"]) for row in calm.rows("network", "ls")}

    assert rows["ingress"] == ("overlay", "swarm")
    assert {rows[name] for name in ("bridge", "host", "none")} == {
        ("bridge", "local"),
        ("host", "local"),
        ("null", "local"),
    }
    assert inspect(calm, "network", "ingress")["Ingress"] is True


def test_a_manager_that_does_not_lead_says_too_why_nodes_have_no_overlays(calm: Commands) -> None:
    nodes = calm.status()
    follower = next(name for name, node in nodes.items() if not node["leader"])

    output = calm.swarmlet("network", "diagnose", node=follower)

    assert output.count("no overlay networks on this node: tasks run as processes") == len(nodes)
    assert output.endswith("checked: no problem found\n")


def test_services_on_a_network_have_addresses_there_and_run_as_any_other(calm: Commands) -> None:
    calm.swarmlet("network", "create", "--attachable", "--subnet", "10.77.0.0/24", "front")
    calm.create("fronted", "--network", "name=front,alias=db", *SLEEPER, replicas=2)

    (vip,) = inspect(calm, "service", "fronted")["Endpoint"]["VirtualIPs"]  # type: ignore[index]
    assert vip["Addr"] == "10.77.0.2/24"
    services = json.loads(calm.swarmlet("network", "inspect", "-v", "front"))[0]["Services"]
    addresses = {task["EndpointIP"] for task in services["fronted"]["Tasks"]}
    assert len(addresses) == 2
    assert all(address.startswith("10.77.0.") for address in addresses)

    refusal = calm.swarmlet("network", "rm", "front", fails=True)
    assert "network front is in use by service fronted" in refusal
    calm.swarmlet("service", "update", "-q", "--network-rm", "front", "fronted")
    assert calm.replicas("fronted") == "2/2"
    assert calm.swarmlet("network", "rm", "front") == "front\n"


def test_exhausted_addresses_are_said_where_the_user_looks(calm: Commands) -> None:
    calm.swarmlet("network", "create", "--subnet", "10.78.0.0/29", "tiny")
    calm.swarmlet(
        "service", "create", "-d", "--name", "many", "--replicas", "5", "--network", "tiny", *SLEEPER
    )

    def errors() -> set[str]:
        return {row["Error"] for row in calm.rows("service", "ps", "--no-trunc", "many")}

    calm.until(lambda: calm.replicas("many") == "4/5", "as many as there are addresses")
    calm.until(
        lambda: any(
            "no available IPv4 addresses on this network's address pools: tiny" in e for e in errors()
        ),
        "the reason",
    )
    calm.create("beside", replicas=1)
    assert calm.replicas("beside") == "1/1"
