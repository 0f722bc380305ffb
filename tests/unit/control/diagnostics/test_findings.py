"""Findings derived from network reports. Each test injects a fault into three nodes that run `web`."""

import copy
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from itertools import permutations

import pytest
from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.control.diagnostics.findings import FINDINGS_MAX, find_faults
from swarmlet.control.diagnostics.network_state import AddressOwner, NamedService, NetworkIP, NetworkState
from tests.builders import NOW, a_network, a_node
from tests.fuzz.mutate import mutate_encoded

NODES = ("one", "two", "three")
FRONT, INGRESS = "net-front", "net-ingress"
VIP = "10.0.0.2"
TASK_AT = {node: f"10.0.0.{number}" for number, node in enumerate(NODES, 3)}
INGRESS_AT = {node: f"10.255.0.{number}" for number, node in enumerate(NODES, 2)}
PLACES = {FRONT: TASK_AT, INGRESS: INGRESS_AT}


@dataclass
class Swarm:
    """The nodes' reports and the stored state before and after them. All are healthy at first."""

    nodes: dict[str, pb.Node] = field(default_factory=dict)
    reports: dict[str, pb.NodeNetworkReport] = field(default_factory=dict)
    before: NetworkState = field(default_factory=NetworkState)
    after: NetworkState = field(default_factory=NetworkState)

    def findings(self, network_ids: Sequence[str] = (FRONT, INGRESS)) -> list[pb.NetworkFinding]:
        return find_faults(self.before, self.after, network_ids, list(self.reports.values()))

    def said(self) -> list[str]:
        """Kind, node, network and text of every finding."""
        return [f"{f.kind} {f.node_id or '*'} {f.network_id or '*'} {f.text}" for f in self.findings()]

    def report(self, node: str) -> pb.NetworkReport:
        return self.reports[node].report

    def probes(self, one: str, other: str) -> Iterator[pb.NetworkProbe]:
        """From one node to another."""
        return (probe for probe in self.report(one).probes if probe.to_node_id == other)

    def cut(self, one: str, other: str) -> None:
        for probe in (*self.probes(one, other), *self.probes(other, one)):
            probe.answered, probe.bytes_tried, probe.bytes_answered = False, 0, 0

    def with_residents(
        self, change: Callable[[NetworkIP, AddressOwner], AddressOwner | None]
    ) -> NetworkState:
        changed = {address: change(address, resident) for address, resident in self.after.residents.items()}
        return replace(self.after, residents={p: r for p, r in changed.items() if r is not None})


@pytest.fixture
def swarm() -> Swarm:
    nodes = {
        node: a_node(node, id=node, status=pb.NodeStatus(addr=f"192.0.2.{number}"))
        for number, node in enumerate(NODES, 1)
    }
    residents = {}
    for slot, node in enumerate(NODES, 1):
        residents[NetworkIP(FRONT, TASK_AT[node])] = AddressOwner(f"web.{slot}", node, "web-id", "web")
        residents[NetworkIP(INGRESS, INGRESS_AT[node])] = AddressOwner(f"the ingress of {node}", node)
    facts = NetworkState(
        nodes,
        {FRONT: a_network("front", id=FRONT), INGRESS: a_network("ingress", id=INGRESS, ingress=True)},
        residents,
        {"web-id": NamedService("web", frozenset(), frozenset({VIP}))},
    )
    return Swarm(nodes, {node: _report(node) for node in NODES}, facts, facts)


def _report(node: str) -> pb.NodeNetworkReport:
    of = pb.NodeNetworkReport(node_id=node)
    for at, moment in ((of.asked, 0.0), (of.report.began, 0.1), (of.report.ended, 2.0), (of.answered, 2.1)):
        at.FromDatetime(NOW + timedelta(seconds=moment))
    report = of.report
    report.balancer, report.underlay_mtu = "nftables", 1500
    for network_id, at_nodes in PLACES.items():
        report.networks.add(network_id=network_id, addresses=[at_nodes[node]])
        for other in NODES:
            if other != node:
                report.probes.add(
                    network_id=network_id,
                    from_address=at_nodes[node],
                    to_address=at_nodes[other],
                    to_node_id=other,
                    answered=True,
                    bytes_tried=1450,
                    bytes_answered=1450,
                )
    for other in NODES:
        if other != node:
            report.nodes.add(node_id=other, address="192.0.2.9", answered=True)
    requested = {"network_id": FRONT, "from_address": TASK_AT[node], "service_id": "web-id"}
    report.names.add(**requested, name="web", addresses=[VIP])
    report.names.add(**requested, name="tasks.web", addresses=sorted(TASK_AT.values()))
    return of


def test_a_node_that_reaches_no_other_by_tcp_gets_a_checksum_offload_hint(swarm: Swarm) -> None:
    swarm.report("two").underlay_interface = "ens192"
    for one, other in permutations(NODES, 2):
        for probe in swarm.probes(one, other):
            probe.tcp_answered = "two" not in (one, other)

    (found,) = swarm.findings()

    assert (found.kind, found.node_id) == ("tcp-dropped", "two")
    assert '"ethtool -K ens192 tx-checksum-ip-generic off" on two;' in found.advice


def test_a_container_that_also_drops_local_tcp_is_not_reported_as_a_broken_path(swarm: Swarm) -> None:
    for probe in swarm.probes("one", "two"):
        if probe.network_id == FRONT:
            probe.tcp_answered = False
    assert [each.kind for each in swarm.findings()] == ["tcp-dropped"]
    neighbour = NetworkIP(FRONT, "10.0.0.9")
    residents = {**swarm.after.residents, neighbour: AddressOwner("container probe", "two")}
    swarm.before = swarm.after = replace(swarm.after, residents=residents)

    swarm.report("two").probes.add(
        network_id=FRONT,
        from_address=neighbour.ip,
        to_address=TASK_AT["two"],
        answered=True,
        tcp_answered=False,
    )

    assert swarm.said() == []


def test_a_healthy_swarm_has_no_findings(swarm: Swarm) -> None:
    assert swarm.said() == []


# ---- nodes


def test_a_node_that_is_down_is_reported_and_does_not_hide_the_others(swarm: Swarm) -> None:
    swarm.nodes["two"].status.state = pb.NODE_STATE_DOWN
    swarm.reports["two"] = pb.NodeNetworkReport(node_id="two", error="it has no session with the leader")
    for node in ("one", "three"):
        for probe in swarm.probes(node, "two"):
            probe.answered = False
    swarm.report("three").errors.append("no memory")

    refused, down = swarm.said()
    assert refused == "refused three * no memory"
    assert down.startswith("down two * the node is Down")


def test_an_unresponsive_daemon_is_not_reported_as_a_down_node(swarm: Swarm) -> None:
    swarm.reports["two"] = pb.NodeNetworkReport(node_id="two", error="it did not answer within 20 s")

    (output,) = swarm.said()
    assert output == "no-report two * the node's daemon could not be queried: it did not answer within 20 s"


def test_a_node_that_was_removed_meanwhile_is_left_out(swarm: Swarm) -> None:
    swarm.reports["two"] = pb.NodeNetworkReport(node_id="two", error="it was disconnected")
    swarm.after = replace(swarm.after, nodes={k: v for k, v in swarm.nodes.items() if k != "two"})

    assert swarm.said() == []


def test_a_node_without_overlay_support_gets_a_note_with_the_reason(swarm: Swarm) -> None:
    report = swarm.report("two")
    report.Clear()
    report.without_overlays = "the daemon does not run as root"
    swarm.reports["two"].report.began.CopyFrom(swarm.reports["two"].asked)
    swarm.reports["two"].report.ended.CopyFrom(swarm.reports["two"].asked)
    swarm.after = swarm.before = swarm.with_residents(lambda _, r: r if r.node_id != "two" else None)

    for node in ("one", "three"):
        swarm.report(node).names[1].addresses.remove(TASK_AT["two"])

    (found,) = swarm.findings()
    assert found.severity == pb.FINDING_SEVERITY_NOTE
    assert found.text == "no overlay networks on this node: the daemon does not run as root"


@pytest.mark.parametrize(
    ("seconds", "said"),
    [(-8, "8 s behind the leader's"), (30, "30 s ahead of the leader's"), (-1.5, ""), (1.5, "")],
)
def test_only_a_large_clock_offset_is_reported(swarm: Swarm, seconds: float, said: str) -> None:
    of = swarm.reports["two"]
    for at, moment in ((of.report.began, 0.1), (of.report.ended, 2.0)):
        at.FromDatetime(NOW + timedelta(seconds=moment + seconds))

    found = swarm.findings()
    assert [f.kind for f in found] == (["clock"] if said else [])
    assert not said or found[0].text.endswith(said)


def test_a_slow_response_is_not_mistaken_for_a_clock_offset(swarm: Swarm) -> None:
    swarm.reports["two"].answered.FromDatetime(NOW + timedelta(seconds=19))
    swarm.report("three").began.FromDatetime(NOW + timedelta(seconds=15))
    swarm.report("three").ended.FromDatetime(NOW + timedelta(seconds=16))
    swarm.reports["three"].answered.FromDatetime(NOW + timedelta(seconds=17))

    assert swarm.said() == []


# ---- the kernel


def test_a_kernel_fault_is_reported_with_its_node_and_network_as_repaired(swarm: Swarm) -> None:
    text = "no FDB entry for 02:42:0a:00:00:03 to 192.0.2.1"
    swarm.report("two").faults.add(network_id=FRONT, kind="fdb", text=text)

    (found,) = swarm.findings()
    assert (found.kind, found.node_id, found.network_id, found.text) == ("fdb", "two", FRONT, text)
    assert found.advice.startswith("it was repaired")


def test_a_fault_in_a_container_names_its_task(swarm: Swarm) -> None:
    swarm.report("two").faults.add(network_id=FRONT, kind="service", text="lost: 1", address=TASK_AT["two"])

    assert swarm.said() == [f"service two {FRONT} in web.2: lost: 1"]


def test_many_faults_of_the_same_kind_are_merged_into_one_finding(swarm: Swarm) -> None:
    for number in range(9):
        swarm.report("two").faults.add(network_id=FRONT, kind="fdb", text=f"entry {number}")

    assert swarm.said() == [f"fdb two {FRONT} entry 0, entry 1, entry 2 and 6 more"]


def test_a_container_that_had_lost_its_interface_is_reported(swarm: Swarm) -> None:
    swarm.report("two").faults.add(
        network_id=FRONT, kind="attachment", text="the interface is gone", address=TASK_AT["two"]
    )

    assert swarm.said() == [f"attachment two {FRONT} in web.2: the interface is gone"]


def test_a_missing_interface_of_a_task_that_has_just_stopped_is_no_fault(swarm: Swarm) -> None:
    swarm.report("two").faults.add(
        network_id=FRONT, kind="attachment", text="the interface is gone", address=TASK_AT["two"]
    )
    swarm.after = swarm.with_residents(
        lambda address, r: replace(r, is_running=False) if address.ip == TASK_AT["two"] else r
    )

    assert swarm.said() == []


def test_a_running_task_missing_from_its_nodes_report_is_reported_as_unattached(swarm: Swarm) -> None:
    del swarm.report("two").networks[0]

    assert swarm.said() == [f"unattached two {FRONT} not attached to the network: web.2"]


def test_a_dual_stack_task_counts_as_attached_if_one_address_is_reported(swarm: Swarm) -> None:
    both = {NetworkIP(FRONT, "fd00::3"): swarm.after.residents[NetworkIP(FRONT, TASK_AT["one"])]}
    swarm.before = swarm.after = replace(swarm.after, residents={**swarm.after.residents, **both})

    assert swarm.said() == []


def test_a_task_that_has_just_started_is_not_reported_as_unattached(swarm: Swarm) -> None:
    del swarm.report("two").networks[0]
    swarm.before = swarm.with_residents(
        lambda address, r: replace(r, is_running=False) if address.ip == TASK_AT["two"] else r
    )

    assert swarm.said() == []


def test_a_nodes_kernel_error_becomes_a_finding(swarm: Swarm) -> None:
    swarm.report("one").errors.append("VNI 4097 on UDP port 4789 is in use on this host")

    assert swarm.said() == ["refused one * VNI 4097 on UDP port 4789 is in use on this host"]


# ---- paths


def test_loss_of_only_overlay_packets_is_reported_as_a_blocked_udp_port(swarm: Swarm) -> None:
    swarm.cut("one", "two")

    (found,) = swarm.findings()
    assert (found.kind, found.node_id, found.network_id) == ("udp-dropped", "one", "")
    assert "UDP 4789 is dropped between one (192.0.2.1) and two (192.0.2.2)" in found.text
    assert "allow UDP port 4789 in both directions" in found.advice and "VMware" in found.advice


def test_the_overlay_filter_is_blamed_only_if_it_drops_packets_on_a_broken_path(swarm: Swarm) -> None:
    swarm.reports["one"].report.filtered_frames = 3
    assert swarm.findings() == []

    swarm.cut("one", "two")

    found = swarm.findings()[0]
    assert (found.kind, found.node_id) == ("filtered", "one")
    assert "while two did not answer" in found.text and "--overlay-filter off" in found.advice


def test_a_node_that_reaches_no_other_is_blamed_in_a_single_finding(swarm: Swarm) -> None:
    swarm.cut("one", "two")
    swarm.cut("two", "three")

    (found,) = swarm.findings()
    assert (found.kind, found.node_id) == ("udp-dropped", "two")
    assert "every other node tried (one (192.0.2.1), three (192.0.2.3))" in found.text


def test_a_port_that_is_closed_everywhere_is_reported_once(swarm: Swarm) -> None:
    for one, other in permutations(NODES, 2):
        swarm.cut(one, other)

    (found,) = swarm.findings()
    assert (found.kind, found.node_id) == ("udp-dropped", "")
    assert "between all nodes" in found.text


def test_a_full_partition_is_reported_as_unreachable_and_not_as_a_blocked_port(swarm: Swarm) -> None:
    swarm.cut("one", "two")
    for node, other in permutations(("one", "two")):
        for probe in swarm.report(node).nodes:
            probe.answered &= probe.node_id != other

    (output,) = swarm.said()
    assert output.startswith("unreachable one * one (192.0.2.1) and two (192.0.2.2) do not reach each other")


def test_a_node_that_is_not_reached_at_its_advertised_address_is_named(swarm: Swarm) -> None:
    for node in ("one", "three"):
        swarm.cut(node, "two")
        for probe in swarm.report(node).nodes:
            probe.answered &= probe.node_id != "two"

    (found,) = swarm.findings()
    assert found.text.startswith("two reaches one, three, but is not reached at 192.0.2.2")
    assert found.node_id == "two" and "--advertise-addr" in found.advice


def test_loss_of_only_encrypted_packets_is_reported_as_blocked_esp(
    swarm: Swarm,
) -> None:
    front = a_network("front", id=FRONT, driver_configuration=pb.Driver(options={"encrypted": ""}))
    swarm.before = swarm.after = replace(swarm.after, networks={**swarm.after.networks, FRONT: front})
    for probe in (*swarm.probes("one", "two"), *swarm.probes("two", "one")):
        probe.answered &= probe.network_id != FRONT

    (found,) = swarm.findings()
    assert (found.kind, found.node_id) == ("esp-dropped", "one")
    assert "allow IP protocol 50 (ESP) in both directions" in found.advice


def test_a_node_that_cannot_encrypt_is_a_note_when_a_network_needs_it(swarm: Swarm) -> None:
    swarm.nodes["two"].description.engine.without_encryption = "the kernel has no ESP"
    plain = swarm.said()
    front = a_network("front", id=FRONT, driver_configuration=pb.Driver(options={"encrypted": ""}))
    swarm.before = swarm.after = replace(swarm.after, networks={**swarm.after.networks, FRONT: front})

    assert plain == []
    assert swarm.said() == ["no-encryption two * the kernel has no ESP"]


def test_a_container_unreachable_from_all_nodes_is_reported_once(swarm: Swarm) -> None:
    for node in ("one", "three"):
        for probe in (*swarm.probes(node, "two"), *swarm.probes("two", node)):
            probe.answered &= probe.network_id != FRONT

    (output,) = swarm.said()
    assert output == (
        f"no-answer two {FRONT} web.2 (10.0.0.4) on two does not answer at all; tried from one, three"
    )


def test_a_partly_reachable_container_is_reported_with_the_source_that_failed(swarm: Swarm) -> None:
    (probe,) = (probe for probe in swarm.probes("one", "two") if probe.network_id == FRONT)
    probe.answered, probe.error = False, "Network is unreachable"

    assert swarm.said() == [
        f"no-answer one {FRONT} web.1 on one does not reach web.2 (10.0.0.4) on two; others do "
        "(Network is unreachable)"
    ]


def test_unanswered_probes_to_tasks_that_ended_during_the_diagnosis_are_ignored(swarm: Swarm) -> None:
    for node in ("one", "three"):
        for probe in swarm.probes(node, "two"):
            probe.answered = False
    swarm.after = swarm.with_residents(lambda _, r: r if r.node_id != "two" else None)
    del swarm.report("two").probes[:]

    assert swarm.said() == []


def test_a_path_that_loses_large_packets_is_blamed_on_the_narrower_interface(swarm: Swarm) -> None:
    swarm.report("two").underlay_mtu = 1300
    for node in ("one", "three"):
        for probe in (*swarm.probes(node, "two"), *swarm.probes("two", node)):
            probe.bytes_answered = 1246 if probe.network_id == FRONT else 84

    (found,) = swarm.findings()
    assert (found.kind, found.node_id) == ("mtu", "two")
    assert "packets of 1450 bytes are lost between two (192.0.2.2) and one (192.0.2.1), three" in found.text
    assert "those of 1246 bytes pass" in found.text
    assert "its interface has MTU 1300, but needs 1500" in found.advice
    assert "com.docker.network.driver.mtu=1296" in found.advice


def test_loss_of_large_packets_between_healthy_interfaces_is_blamed_on_the_path_mtu(swarm: Swarm) -> None:
    for probe in (*swarm.probes("one", "two"), *swarm.probes("two", "one")):
        probe.bytes_answered = 1386

    (found,) = swarm.findings()
    assert found.kind == "mtu"
    assert "between one (192.0.2.1), two (192.0.2.2)" in found.text
    assert found.advice.startswith("a link on the way has an MTU below 1500")


# ---- names


def test_a_dns_name_that_resolves_to_an_unassigned_address_is_reported_as_stale(swarm: Swarm) -> None:
    swarm.report("three").names[1].addresses.append("10.0.0.99")

    (output,) = swarm.said()
    assert output.startswith(f"stale-name three {FRONT} in web.3 the name tasks.web resolves to 10.0.0.99")


def test_a_dns_record_of_a_task_that_has_just_ended_is_not_reported(swarm: Swarm) -> None:
    swarm.after = swarm.with_residents(lambda address, r: r if address.ip != TASK_AT["two"] else None)
    del swarm.report("two").networks[:]

    assert [output for output in swarm.said() if "name" in output] == []


def test_a_standalone_container_may_share_a_services_name(swarm: Swarm) -> None:
    standalone = AddressOwner("container shop", "two", names=frozenset({"shop", "web"}))
    residents = {**swarm.after.residents, NetworkIP(FRONT, "10.0.0.88"): standalone}
    swarm.before = swarm.after = replace(swarm.after, residents=residents)
    swarm.report("one").names[1].addresses.append("10.0.0.88")

    assert swarm.said() == []


def test_a_name_that_also_resolves_to_a_service_with_that_alias_is_no_fault(swarm: Swarm) -> None:
    other = NamedService("blue", frozenset({"web"}), frozenset({"10.0.0.77"}))
    swarm.before = swarm.after = replace(swarm.after, services={**swarm.after.services, "blue": other})
    swarm.report("one").names[0].addresses.append("10.0.0.77")

    assert swarm.said() == []


def test_a_service_name_that_does_not_resolve_is_reported(swarm: Swarm) -> None:
    del swarm.report("one").names[0].addresses[:]

    assert swarm.said() == [f"unknown-name one {FRONT} in web.1 the name web does not resolve"]


def test_dns_faults_of_a_service_removed_during_the_diagnosis_are_ignored(swarm: Swarm) -> None:
    del swarm.report("one").names[0].addresses[:]
    swarm.report("two").names[0].addresses[:] = ["10.9.9.9"]
    swarm.after = replace(swarm.after, services={})

    assert swarm.said() == []


def test_a_resolver_that_does_not_answer_is_reported_once_per_container(swarm: Swarm) -> None:
    for name in swarm.report("one").names:
        name.error = "no answer"

    (output,) = swarm.said()
    assert output == f"no-names one {FRONT} in web.1 DNS does not answer for web, tasks.web: no answer"


# ---- whatever nodes say


def test_notes_come_after_problems(swarm: Swarm) -> None:
    swarm.report("one").probes_left_out = 7
    swarm.report("three").errors.append("refused")

    assert [f.severity for f in swarm.findings()] == [
        pb.FINDING_SEVERITY_PROBLEM,
        pb.FINDING_SEVERITY_NOTE,
    ]


def test_the_number_and_size_of_findings_are_bounded(swarm: Swarm) -> None:
    swarm.report("two").errors.extend("x" * 5_000 for _ in range(2 * FINDINGS_MAX))

    found = swarm.findings()

    assert len(found) == FINDINGS_MAX
    assert sum(each.ByteSize() for each in found) < 3 << 20


def test_a_corrupted_report_does_not_crash_the_diagnosis(swarm: Swarm) -> None:
    rng = random.Random(7)
    swarm.report("one").faults.add(network_id=FRONT, kind="fdb", text="x", address="10.0.0.3")
    honest = swarm.report("one").SerializeToString()
    for _ in range(300):
        hostile = copy.deepcopy(swarm.reports["one"])
        with suppress(DecodeError):
            hostile.report.ParseFromString(mutate_encoded(honest, pb.NetworkReport, rng))

        find_faults(swarm.before, swarm.after, [FRONT], [hostile, swarm.reports["two"]])


def test_a_subnet_that_overlaps_a_hosts_subnet_is_reported_for_that_host(swarm: Swarm) -> None:
    swarm.after.networks[FRONT].ipam_options.configs.add(subnet="10.0.0.0/24")
    swarm.nodes["one"].description.engine.subnets.append("10.0.0.128/25")
    swarm.nodes["two"].description.engine.subnets.append("10.0.1.0/24")

    assert [(each.kind, each.node_id, each.network_id) for each in swarm.findings()] == [
        ("overlap", "one", FRONT)
    ]
