"""Networks as a user types them, on three managers whose tasks are processes."""

import json

from tests.e2e.labs import SLEEPER, Commands


def inspect(cluster: Commands, noun: str, name: str) -> dict[str, object]:
    (found,) = json.loads(cluster.swarmlet(noun, "inspect", name))
    assert isinstance(found, dict)
    return found


def test_a_new_cluster_has_dockers_networks(healthy_lab: Commands) -> None:
    rows = {row["Name"]: (row["Driver"], row["Scope"]) for row in healthy_lab.rows("network", "ls")}

    assert rows["ingress"] == ("overlay", "swarm")
    assert {rows[name] for name in ("bridge", "host", "none")} == {
        ("bridge", "local"),
        ("host", "local"),
        ("null", "local"),
    }
    assert inspect(healthy_lab, "network", "ingress")["Ingress"] is True


def test_diagnose_on_a_follower_explains_why_nodes_have_no_overlays(healthy_lab: Commands) -> None:
    nodes = healthy_lab.status()
    follower = next(name for name, node in nodes.items() if not node["leader"])

    output = healthy_lab.swarmlet("network", "diagnose", node=follower)

    assert output.count("no overlay networks on this node: tasks run as processes") == len(nodes)
    assert output.endswith("checked: no problem found\n")


def test_process_services_on_a_network_get_addresses_and_run_normally(healthy_lab: Commands) -> None:
    healthy_lab.swarmlet("network", "create", "--attachable", "--subnet", "10.77.0.0/24", "front")
    healthy_lab.create("fronted", "--network", "name=front,alias=db", *SLEEPER, replicas=2)

    (vip,) = inspect(healthy_lab, "service", "fronted")["Endpoint"]["VirtualIPs"]  # type: ignore[index]
    assert vip["Addr"] == "10.77.0.2/24"
    services = json.loads(healthy_lab.swarmlet("network", "inspect", "-v", "front"))[0]["Services"]
    addresses = {task["EndpointIP"] for task in services["fronted"]["Tasks"]}
    assert len(addresses) == 2
    assert all(address.startswith("10.77.0.") for address in addresses)

    refusal = healthy_lab.swarmlet("network", "rm", "front", fails=True)
    assert "network front is in use by service fronted" in refusal
    healthy_lab.swarmlet("service", "update", "-q", "--network-rm", "front", "fronted")
    assert healthy_lab.replicas("fronted") == "2/2"
    assert healthy_lab.swarmlet("network", "rm", "front") == "front\n"


def test_service_ps_reports_an_exhausted_subnet(healthy_lab: Commands) -> None:
    healthy_lab.swarmlet("network", "create", "--subnet", "10.78.0.0/29", "tiny")
    healthy_lab.swarmlet(
        "service", "create", "-d", "--name", "many", "--replicas", "5", "--network", "tiny", *SLEEPER
    )

    def errors() -> set[str]:
        return {row["Error"] for row in healthy_lab.rows("service", "ps", "--no-trunc", "many")}

    healthy_lab.until(lambda: healthy_lab.replicas("many") == "4/5", "as many as there are addresses")
    healthy_lab.until(
        lambda: any(
            "no available IPv4 addresses on this network's address pools: tiny" in e for e in errors()
        ),
        "the reason",
    )
    healthy_lab.create("beside", replicas=1)
    assert healthy_lab.replicas("beside") == "1/1"
