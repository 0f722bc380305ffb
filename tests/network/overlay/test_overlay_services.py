"""Services on an overlay across hosts, with real packets: one lab for all tests, which run in file order."""

import http.client
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from swarmlet.api import networks
from tests import host_files
from tests.e2e.labs import Commands, running_hosts
from tests.network.overlay.service_lab import IMAGE, SERVICE_LABEL, WHO, Overlay
from tests.network.overlaying import has_esp

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(180)]
MISSING = "127.0.0.1:9/missing:1"
"""Where no registry is."""
BROKEN = "overlay-test:broken"
NODES = ("manager1", "worker1", "worker2")
WEB = "busybox mkdir -p /www && hostname > /www/index.html && exec httpd -f -p 80 -h /www"
HEALTH_CHECK = (
    "--health-cmd",
    "busybox wget -q -O /dev/null http://127.0.0.1/",
    "--health-interval",
    "1s",
)
"""Without one, a task is sent requests as soon as its program runs, which need not listen yet, or ever.

Engines need 50 ms of processor time for each check."""
REMOVE_INTERFACE = r"""
inside="nsenter --net --target $(docker inspect -f '{{{{.State.Pid}}}}' {container})" &&
name=$($inside ip -o -4 addr | grep -o 'eth[0-9]* *inet 10\.' | cut -d' ' -f1) && $inside ip link del "$name"
"""
BEHIND_A_TUNNEL = r"""
pid=$(docker inspect -f '{{.State.Pid}}' $(docker ps -q -f name=db.1)) && ip netns add far
trap 'ip netns del far' EXIT
ip link add tunnel netns $pid type veth peer name client netns far
nsenter -n -t $pid sh -ec 'ip address add 172.31.43.1/24 dev tunnel; ip link set tunnel up
    echo 1 > /proc/sys/net/ipv4/ip_forward; iptables -t nat -A POSTROUTING -s 172.31.43.0/24 -j MASQUERADE'
ip -n far address add 172.31.43.2/24 dev client; ip -n far link set client up
ip -n far route add default via 172.31.43.1
for each in 1 2 3; do
    printf 'GET / HTTP/1.0\r\n\r\n' | ip netns exec far "$1" nc -w 10 $0 80 | tail -n 1
done
"""
"""As the client of a VPN server in the container of `db`. Takes the address to call, and busybox."""


@pytest.fixture(scope="module")
def lab() -> Iterator[Overlay]:
    with running_hosts("--managers", "1", "--workers", "2", images=[IMAGE]) as commands:
        commands.swarmlet("network", "create", "-d", "overlay", "front")
        create(commands, "web", *HEALTH_CHECK, command=WEB, replicas=len(NODES))
        create(commands, "db", "--constraint", "node.hostname==worker1", command="sleep 3600")
        commands.until(lambda: len(commands.tasks("web")) == len(NODES), "a replica on every host")
        yield Overlay(commands)


def create(commands: Commands, name: str, *options: str, command: str, replicas: int = 1) -> None:
    commands.create(name, "--network", "front", *options, IMAGE, "sh", "-c", command, replicas=replicas)


def test_nodes_report_their_load_balancer(lab: Overlay) -> None:
    output = lab.swarmlet("node", "inspect", "--pretty", "worker1")

    assert "Balancer:" in output
    assert "No overlays:" not in output
    assert ("No encryption:" in output) != has_esp()


def test_packets_forwarded_by_a_container_reach_a_virtual_ip(lab: Overlay) -> None:
    busybox = host_files.program("busybox")
    answered = lab.on("worker1", "sh", "-ec", BEHIND_A_TUNNEL, lab.virtual_ip(), busybox).split()

    assert sorted(answered) == sorted(lab.answers("web", 3))
    assert len(set(answered)) == len(NODES)


@pytest.mark.skipif(has_esp(), reason="this kernel has ESP")
def test_a_task_on_an_encrypted_network_waits_where_no_kernel_can_encrypt(lab: Overlay) -> None:
    lab.swarmlet("network", "create", "-d", "overlay", "--opt", "encrypted", "private")

    lab.commands.create("hidden", "-d", "--network", "private", IMAGE, "sleep", "60")

    why = f"no suitable node (3 nodes without encryption: {networks.WITHOUT_ENCRYPTION}: the kernel has no"
    lab.commands.until(
        lambda: why in lab.swarmlet("service", "ps", "--no-trunc", "hidden"), "the task says why it waits"
    )
    assert '"encrypted":""' in lab.swarmlet("network", "inspect", "--format", "{{json .Options}}", "private")
    lab.swarmlet("service", "rm", "hidden")


def test_a_service_has_one_virtual_ip_and_each_task_its_own_address(lab: Overlay) -> None:
    lab.commands.until(lambda: len(lab.addresses("tasks.web")) == len(NODES), "every replica has its name")

    assert len(lab.addresses("web")) == 1
    assert lab.addresses("web") != lab.addresses("tasks.web")
    assert lab.addresses("web") == lab.addresses("web.front") == lab.addresses("WEB")


def test_successive_requests_reach_different_replicas_on_all_hosts(lab: Overlay) -> None:
    answered = lab.answers("web", 6)

    assert len(answered) == 6
    assert len(set(answered)) == len(NODES)


def test_tasks_reach_each_other_directly_across_hosts(lab: Overlay) -> None:
    answered = [lab.answers(address) for address in lab.addresses("tasks.web")]

    assert len({replica for (replica,) in answered}) == len(NODES)


def test_the_default_hostnames_of_tasks_resolve_on_other_hosts(lab: Overlay) -> None:
    names = [lab.inside("busybox hostname", service="web", node=node).strip() for node in NODES]

    def resolved() -> set[str]:
        return {address for name in names for address in lab.addresses(name)}

    lab.commands.until(lambda: len(resolved()) == len(NODES), "every hostname resolves")
    assert resolved() == set(lab.addresses("tasks.web"))


def test_a_service_name_answers_a_ping(lab: Overlay) -> None:
    assert ", 0% packet loss" in lab.inside("busybox ping -c 2 web")


def test_a_replica_calls_its_own_service(lab: Overlay) -> None:
    assert len(set(lab.answers("web", 6, service="web", node="worker2"))) == len(NODES)


def test_on_a_network_with_ipv6_services_and_tasks_are_reached_by_both_families(lab: Overlay) -> None:
    lab.swarmlet("network", "create", "-d", "overlay", "--ipv6", "--attachable", "dual")
    on_it = ("--network", "dual", IMAGE, "sh", "-c")
    lab.commands.create("six", *on_it, WEB, replicas=len(NODES))
    lab.commands.create("asks", "--constraint", "node.hostname==worker1", *on_it, "sleep 3600")
    lab.commands.until(
        lambda: len(lab.addresses("tasks.six", service="asks")) == 2 * len(NODES),
        "every replica has its name",
    )

    lab.commands.until(lambda: len(lab.addresses("six", service="asks")) == 2, "the service has its name")
    virtual, virtual6 = lab.addresses("six", service="asks")
    tasks6 = [address for address in lab.addresses("tasks.six", service="asks") if ":" in address]

    assert (":" in virtual, ":" in virtual6) == (False, True)
    assert len(set(lab.answers(virtual6, 6, service="asks"))) == len(NODES)
    assert len({lab.answers(address, service="asks")[0] for address in tasks6}) == len(NODES)
    assert len(set(lab.answers(virtual, 6, service="asks"))) == len(NODES)
    assert len(set(lab.answers(virtual6, 6, service="six", node="worker2"))) == len(NODES)
    assert ", 0% packet loss" in lab.inside(f"busybox ping -c 1 {virtual6}", service="asks")
    assert "six.dual" in lab.inside(f"busybox nslookup {virtual6}", service="asks")
    output = json.loads(lab.swarmlet("network", "diagnose", "--json", "dual"))
    assert not output["findings"]
    requested = [probe["toAddress"] for node in output["nodes"] for probe in node["report"]["probes"]]
    assert set(tasks6) < set(requested)
    from_a_guest = ("docker", "run", "--rm", "--network", "dual", IMAGE, "busybox", "ping", "-c", "1")
    assert all(", 0% packet loss" in lab.on("worker2", *from_a_guest, each) for each in (virtual6, tasks6[0]))
    lab.swarmlet("service", "rm", "six", "asks")
    lab.commands.until(lambda: why_it_stays(lab, "dual") == "", "nobody is on the network")


def test_a_published_port_answers_on_every_host(lab: Overlay) -> None:
    create(lab.commands, "shown", "-p", "8080:80", "--constraint", "node.hostname==worker2", command=WEB)

    hosts_at = {node: lab.commands.status()[node]["address"] for node in NODES}
    for node, address in hosts_at.items():
        lab.commands.until(lambda at=address: fetched(at) != "", f"the port on {node}")  # type: ignore[misc]
    assert len({fetched(address) for address in hosts_at.values()}) == 1
    lab.swarmlet("service", "rm", "shown")
    lab.commands.until(lambda: fetched(hosts_at["worker1"]) == "", "the port is closed")


def test_a_server_sees_client_addresses_if_the_port_preserves_them_and_node_addresses_if_not(
    lab: Overlay,
) -> None:
    ports = ("-p", "published=8080,target=80,source=preserve", "-p", "8081:80")
    create(lab.commands, "who", *ports, "--constraint", "node.hostname==worker2", command=WHO)
    hosts_at = {node: lab.commands.status()[node]["address"] for node in NODES}
    for node, address in hosts_at.items():
        lab.commands.until(lambda at=address: fetched(at, path="/cgi-bin/who") != "", f"the port on {node}")  # type: ignore[misc]

    preserved = {fetched(address, path="/cgi-bin/who") for address in hosts_at.values()}
    masqueraded = {fetched(address, port=8081, path="/cgi-bin/who") for address in hosts_at.values()}

    assert len(preserved) == 1
    assert len(masqueraded) == len(NODES)
    itself = f"http://{hosts_at['worker1']}:8080/cgi-bin/who"
    ask = f"from urllib.request import urlopen; print(urlopen('{itself}', timeout=5).read().decode())"
    assert hosts_at["worker1"] in lab.on("worker1", "python3", "-c", ask)
    lab.swarmlet("service", "rm", "who")
    lab.commands.until(lambda: fetched(hosts_at["worker1"]) == "", "the port is closed")


@contextmanager
def nothing_lost(lab: Overlay, service: str, *, replaces: bool = True) -> Iterator[None]:
    """One request after the other by the service's name, each of which is answered.

    It begins when every replica has answered, and ends when one that came has, unless all stay.
    """
    request = rf"busybox printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 5 {service} 80 | busybox tail -n 1"
    once = f"answer=$({request}); echo ${{answer:-lost}} >> /answers; busybox usleep 10000"
    asking = f"while [ ! -e /enough ]; do {once}; done"

    def responses() -> set[str]:
        return set(lab.inside("cat /answers").split())

    replicas = len(lab.commands.tasks(service))
    lab.inside("rm -f /enough; : > /answers")
    with ThreadPoolExecutor(1) as thread:
        requested = thread.submit(lab.inside, asking)
        try:
            lab.commands.until(lambda: len(responses()) == replicas, "every replica has answered")
            yield
            if replaces:
                lab.commands.until(lambda: len(responses()) > replicas, "one that came has answered")
        finally:
            lab.inside("touch /enough")
        # Nothing went wrong with the asking itself, which would have ended it sooner.
        assert requested.result() == ""
    assert "lost" not in responses()
    assert (len(responses()) > replicas) == replaces


def test_no_request_is_lost_in_a_rolling_update(lab: Overlay) -> None:
    with nothing_lost(lab, "web"):
        lab.swarmlet("service", "update", "--force", "web")


@pytest.mark.parametrize("image", [MISSING, BROKEN])
def test_an_update_to_a_broken_image_rolls_back_by_itself_and_loses_nothing(lab: Overlay, image: str) -> None:
    if image == BROKEN:
        for node in NODES:
            lab.on(
                node,
                "sh",
                "-c",
                f"docker commit -c 'ENTRYPOINT [\"false\"]' $(docker create {IMAGE} x) {BROKEN}",
            )

    # An image that no node can have costs no replica.
    with nothing_lost(lab, "web", replaces=image != MISSING):
        update = ("service", "update", "--no-resolve-image", "--update-failure-action", "rollback")
        output = lab.commands.swarmlet(*update, "--image", image, "web", fails=True)

    assert "rolled back" in output

    (service,) = json.loads(lab.swarmlet("service", "inspect", "web"))
    assert service["UpdateStatus"]["State"] == "rollback_completed"
    assert service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] == IMAGE
    assert len(lab.commands.tasks("web")) == len(NODES)


def test_manually_deleted_network_state_is_restored(lab: Overlay) -> None:
    for namespace in lab.on("worker1", "ls", "/run/netns").split():
        entries = "bridge fdb show dev vxlan0 | grep dst"
        remove = f"{entries} | while read mac _ vtep _; do bridge fdb del $mac dst $vtep dev vxlan0; done"
        lab.on("worker1", "nsenter", f"--net=/run/netns/{namespace}", "sh", "-c", remove)
    of_db = f"$(docker ps -q -f label={SERVICE_LABEL}=db)"
    lab.on("worker1", "sh", "-c", REMOVE_INTERFACE.format(container=of_db))

    response = ", 0% packet loss"
    lab.commands.until(lambda: response in lab.inside("busybox ping -c 1 -W 1 web"), "its interface is back")
    lab.commands.until(lambda: len(set(lab.answers("web", 6))) == len(NODES), "all hosts are reached again")
    output = lab.commands.swarmlet(
        "system", "info", "--format", "{{json .Swarm.NetworkRepairs}}", node="worker1"
    )
    assert json.loads(output)["fdb"] >= len(NODES) - 1
    assert json.loads(output)["interface"] == 1


def test_diagnose_finds_no_fault_on_a_healthy_network(lab: Overlay) -> None:
    lab.commands.until(lambda: lab.addresses("web") == lab.addresses("web.front"), "names are answered")

    assert lab.swarmlet("network", "diagnose").endswith(" networks on 3 nodes checked: no problem found\n")


def test_a_starting_task_sends_no_probe_that_other_nodes_cannot_answer(lab: Overlay) -> None:
    starting = ("--detach", "--health-cmd", "false", "--health-start-period", "1h")
    published = ("-p", "8082:80", "--constraint", "node.hostname==worker2")
    lab.commands.create("slow", *starting, *published, IMAGE, "sh", "-c", WEB)
    try:
        running = ("docker", "ps", "-q", "-f", f"label={SERVICE_LABEL}=slow")
        lab.commands.until(lambda: lab.on("worker2", *running), "its container runs")
        address = lab.inside("busybox hostname -i", service="slow", node="worker2").split()[0]

        output = json.loads(lab.swarmlet("network", "diagnose", "--json", "ingress"))

        reports = [node["report"] for node in output["nodes"]]
        assert any(address in network["addresses"] for report in reports for network in report["networks"])
        assert {probe.get("answered") for report in reports for probe in report["probes"]} == {True}
        # A pending ARP request would fail the task's first clients with "No route to host".
        neighbours = lab.on("manager1", "sh", "-c", "nsenter --net=$(echo /run/netns/*-ingress) ip neighbour")
        assert address not in neighbours.split()
    finally:
        lab.swarmlet("service", "rm", "slow")


def test_diagnose_reports_a_firewall_that_drops_overlay_packets(lab: Overlay) -> None:
    rules = (
        "table inet hurt { chain arriving { type filter hook input priority -10; udp dport 4789 drop; }; }"
    )
    lab.on("worker2", "nft", rules)
    try:
        output = lab.commands.swarmlet("network", "diagnose", "--json", fails=True)
    finally:
        lab.on("worker2", "nft", "delete table inet hurt")

    (found,) = (each for each in json.loads(output)["findings"] if each["severity"] == "problem")
    assert (found["kind"], found["node"]) == ("udp-dropped", "worker2")
    assert found["text"].startswith("UDP 4789 is dropped between worker2")


def test_diagnose_reports_a_path_whose_mtu_is_too_small(lab: Overlay) -> None:
    lab.on("worker1", "ip", "link", "set", "eth0", "mtu", "1300")
    try:
        output = lab.commands.swarmlet("network", "diagnose", "web", "--json", fails=True)
    finally:
        lab.on("worker1", "ip", "link", "set", "eth0", "mtu", "1500")

    (found,) = json.loads(output)["findings"]
    assert (found["kind"], found["node"]) == ("mtu", "worker1")
    assert "its interface has MTU 1300, but needs 1500" in found["advice"]


def test_a_standalone_container_reaches_services_and_is_reached(lab: Overlay) -> None:
    lab.swarmlet("network", "create", "-d", "overlay", "--attachable", "open")
    at_manager = ("--network", "open", "--constraint", "node.hostname==manager1")
    lab.commands.create("shop", *at_manager, IMAGE, "sh", "-c", WEB)

    at_once = run(lab, "--rm", "--network", "open", command=fetch("shop"))
    run(lab, "-d", "--name", "probe", "--network", "open", "--network-alias", "asker", command=WEB)

    assert len(at_once.split()) == 1
    assert fetched_from(lab, "probe") == lab.on("worker1", "docker", "exec", "probe", "hostname")
    # The engine tells a container's aliases only once it has plugged it in.
    lab.commands.until(
        lambda: len(lab.addresses("asker", service="shop", node="manager1")) == 1, "its alias is known"
    )
    assert ", 0% packet loss" in in_probe(lab, "busybox ping -c 1 tasks.shop")
    assert in_probe(lab, fetch("shop")) == at_once


def test_a_standalone_container_is_refused_on_a_non_attachable_network(lab: Overlay) -> None:
    docker_run = ("docker", "run", "--rm", "--network", "front", IMAGE, "true")
    output = lab.commands.lab("exec", "worker1", "--", *docker_run, fails=True)

    assert "network front not manually attachable" in output


def test_a_standalone_container_also_resolves_names_of_local_networks(lab: Overlay) -> None:
    lab.on("worker1", "docker", "network", "create", "own")
    run(lab, "-d", "--name", "neighbour", "--network", "own", command="sleep 3600")
    lab.on("worker1", "docker", "network", "connect", "own", "probe")

    assert "Name:\tneighbour" in in_probe(lab, "busybox nslookup neighbour; busybox nslookup shop")


def test_a_single_start_first_task_moves_without_a_lost_request(lab: Overlay) -> None:
    label = ("node", "update", "--label-add", "serves=yes")
    lab.swarmlet(*label, "manager1")
    create(
        lab.commands,
        "lone",
        *("--update-order", "start-first", "--constraint", "node.labels.serves==yes"),
        *HEALTH_CHECK,
        command=WEB,
    )
    lab.commands.until(lambda: lab.answers("lone") != [], "its name")

    def is_only_on(node: str) -> bool:
        rows = lab.commands.tasks("lone", running=False)
        return {row["Node"] for row in rows if row["CurrentState"].startswith("Running")} == {node}

    with nothing_lost(lab, "lone"):
        lab.swarmlet(*label, "worker2")
        lab.swarmlet("node", "update", "--label-rm", "serves", "manager1")
        lab.commands.until(lambda: is_only_on("worker2"), "the task where the label is")
    with nothing_lost(lab, "lone"):
        lab.swarmlet(*label, "manager1")
        lab.swarmlet("node", "update", "--availability", "drain", "worker2")
        lab.commands.until(lambda: is_only_on("manager1"), "the task off the drained node")
    lab.swarmlet("node", "update", "--availability", "active", "worker2")
    lab.swarmlet("service", "rm", "lone")


def test_traffic_and_dns_continue_without_any_manager(lab: Overlay) -> None:
    before = lab.task_ids("web", "db")
    vip = lab.virtual_ip()
    lab.commands.kill_daemon("manager1")

    assert len(set(lab.answers("web", 6))) == len(NODES)
    assert lab.addresses("web") == [vip]
    assert ", 0% packet loss" in lab.inside("busybox ping -c 1 web")
    # On the manager's host, whose daemon is gone, too.
    assert len(set(lab.answers(vip, 6, service="web", node="manager1"))) == len(NODES)
    lab.commands.until(
        lambda: lab.addresses("web", service="web", node="manager1") == [vip], "the deputy answers"
    )

    # And with a worker's daemon that is gone and comes back, with nobody to tell it anything.
    lab.commands.kill_daemon("worker1")
    assert len(set(lab.answers(vip, 6))) == len(NODES)
    lab.commands.until(lambda: lab.addresses("web") == [vip], "its deputy answers")
    assert "Name:\tshop" in in_probe(lab, "busybox nslookup shop")
    lab.commands.lab("start", "worker1")
    lab.commands.until(lambda: len(set(lab.answers("web", 6))) == len(NODES), "the daemon answers")

    lab.commands.lab("start", "manager1")
    lab.commands.until(lambda: lab.addresses("web") == [vip], "names are answered again")
    lab.commands.until(lambda: len(set(lab.answers("web", 6))) == len(NODES), "all replicas")
    assert lab.task_ids("web", "db") == before


def test_standalone_containers_keep_working_without_their_daemons(lab: Overlay) -> None:
    lab.commands.until(lambda: fetched_from(lab, "probe") != "", "it is known again")

    assert "Name:\tshop" in in_probe(lab, "busybox nslookup shop")


def test_a_network_can_be_removed_once_its_standalone_containers_leave(lab: Overlay) -> None:
    lab.swarmlet("service", "rm", "shop")
    in_use = "network open is in use by container probe on node worker1"
    lab.commands.until(lambda: in_use in why_it_stays(lab, "open"), "the service's tasks are gone")

    lab.on("worker1", "docker", "network", "disconnect", "open", "probe")

    assert "Name:\tneighbour" in in_probe(lab, "busybox nslookup neighbour")
    lab.on("worker1", "docker", "rm", "-f", "probe", "neighbour")
    lab.on("worker1", "docker", "network", "rm", "own")
    lab.commands.until(lambda: not why_it_stays(lab, "open"), "the managers know that it is gone")
    lab.commands.until(
        lambda: not any("open" in lab.on(node, "docker", "network", "ls") for node in NODES),
        "the engines' networks are gone",
    )


APP = f"""
x-service: &service
  image: {IMAGE}
  command: sleep 3600
  stop_grace_period: 1s
  networks: [default, front]
  deploy: {{placement: {{constraints: [node.hostname == worker1]}}}}
services: {{shell: *service, api: *service}}
networks: {{front: {{external: true}}}}
"""


def test_a_short_name_resolves_within_the_callers_stack(lab, tmp_path):
    (tmp_path / "app.yml").write_text(APP)
    for stack in ("live", "test"):
        lab.swarmlet("stack", "deploy", "-q", "--resolve-image=never", "-c", str(tmp_path / "app.yml"), stack)

    for stack in ("live", "test"):
        for name in ("api", "api.front"):
            network = "front" if name != "api" else f"{stack}_default"
            own = lab.addresses(f"{stack}_api.{network}", service=f"{stack}_shell")
            assert lab.addresses(name, service=f"{stack}_shell") == own != []
    # Whoever is of none of them is led to both, as by Docker.
    assert len(lab.addresses("api")) == 2
    lab.swarmlet("stack", "rm", "live", "test")


def test_tasks_resolve_each_other_before_they_are_healthy(lab):
    """And names without a dot are found where the engine's resolver keeps them to itself.

    It does so where `ndots` is set, and some releases on networks without a way out.
    """
    lab.swarmlet("network", "create", "-d", "overlay", "--internal", "inner")
    both = 'test "$(busybox nslookup tasks.ring | grep -c ^Name)" -ge 2'

    check = ("--health-cmd", both, "--health-interval", "500ms", "--health-start-period", "60s")
    options = ("--network", "inner", *check, "--dns-option", "ndots:2")
    lab.commands.create("ring", *options, IMAGE, "sleep", "3600", replicas=2)

    lab.commands.until(lambda: len(lab.commands.tasks("ring")) == 2, "both members are healthy")
    lab.swarmlet("service", "rm", "ring")
    lab.commands.until(lambda: not why_it_stays(lab, "inner"), "the network is removed")


def test_dns_adds_a_new_replica_and_drops_a_removed_service(lab: Overlay) -> None:
    create(lab.commands, "late", command="sleep 3600", replicas=2)
    lab.commands.until(lambda: len(lab.addresses("tasks.late")) == 2, "both replicas")
    lab.swarmlet("service", "scale", "-d", "late=3")
    lab.commands.until(lambda: len(lab.addresses("tasks.late")) == 3, "the new replica")

    lab.swarmlet("service", "rm", "late")

    lab.commands.until(lambda: lab.addresses("late") == [], "the name is gone")


def test_nothing_is_left_on_hosts_when_the_network_is_unused(lab: Overlay) -> None:
    lab.swarmlet("service", "rm", "web", "db")
    lab.commands.until(
        lambda: not any("front" in lab.on(node, "docker", "network", "ls") for node in NODES),
        "the engines' networks are gone",
    )

    lab.swarmlet("network", "rm", "front")

    for_published_ports = 2
    lab.commands.until(
        lambda: all(len(lab.on(node, "ls", "/run/netns").split()) <= for_published_ports for node in NODES),
        "the network's namespaces are gone",
    )


def fetch(host: str) -> str:
    return rf"busybox printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 5 {host} 80 | busybox tail -n 1"


def fetched_from(lab: Overlay, host: str) -> str:
    """By a task on another host."""
    return lab.inside(fetch(host), service="shop", node="manager1").strip()


def run(lab: Overlay, *options: str, command: str) -> str:
    return lab.on("worker1", "docker", "run", *options, IMAGE, "sh", "-c", command)


def in_probe(lab: Overlay, command: str) -> str:
    return lab.on("worker1", "docker", "exec", "probe", "sh", "-c", command)


def why_it_stays(lab: Overlay, network: str) -> str:
    """What is said when the network is to be removed; empty when it was."""
    try:
        lab.swarmlet("network", "rm", network)
    except AssertionError as refused:
        return str(refused)
    return ""


def fetched(address: str, *, port: int = 8080, path: str = "/") -> str:
    """What the published port says on a host; empty when it does not answer."""
    connection = http.client.HTTPConnection(address, port, timeout=5)
    try:
        connection.request("GET", path)
        return connection.getresponse().read().decode()
    except OSError:
        return ""
    finally:
        connection.close()
