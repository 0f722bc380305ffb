import json

import grpc
import pytest

from swarmlet.api import pb
from tests.unit.cli.fakes import NETWORK_ID, NODE_IDS, SERVICE_ID, FakeDaemon, lines, network, node, service

BACK_ID = "back000000000000000000000"


@pytest.fixture
def networked(daemon: FakeDaemon) -> FakeDaemon:
    front = network("front")
    front.created_at.FromJsonString("2026-01-02T03:04:05Z")
    front.spec.labels["tier"] = "one"
    front.driver_state.name = "overlay"
    front.driver_state.options["com.docker.network.driver.overlay.vxlanid_list"] = "4097"
    front.ipam_options.configs.add(subnet="10.0.1.0/24", gateway="10.0.1.1")
    host = network("host", identifier="host00000000000000000000a", driver="host", scope="local")
    daemon.networks = [host, front, network("back", identifier=BACK_ID)]
    daemon.nodes = [node(1, "one"), node(2, "two")]
    return daemon


def test_create_prints_the_id_and_sends_the_requested_spec(daemon: FakeDaemon) -> None:
    result = daemon.run(
        *(
            "network",
            "create",
            "--attachable",
            "--internal",
            "--ipv6",
            "-o",
            "encrypted",
            "--label",
            "tier=one",
        ),
        *("--subnet", "10.1.0.0/16", "--subnet", "fd00::/64", "--gateway", "fd00::9"),
        *("--ip-range", "10.1.5.0/24", "--aux-address", "router=10.1.5.7", "front"),
    )

    assert result.stdout == lines(NETWORK_ID)
    (request,) = daemon.asked(pb.CreateNetworkRequest)
    spec = request.spec
    assert (spec.name, spec.driver_configuration.name, spec.scope) == ("front", "overlay", "swarm")
    assert (spec.attachable, spec.internal_only, spec.ipv6_enabled, spec.ingress) == (True, True, True, False)
    assert dict(spec.driver_configuration.options) == {"encrypted": ""}
    assert dict(spec.labels) == {"tier": "one"}
    assert list(spec.ipam_options.configs) == [
        pb.IPAMConfig(
            subnet="10.1.0.0/16", ip_range="10.1.5.0/24", auxiliary_addresses={"router": "10.1.5.7"}
        ),
        pb.IPAMConfig(subnet="fd00::/64", gateway="fd00::9"),
    ]


def test_create_takes_several_subnets_in_one_flag(daemon: FakeDaemon) -> None:
    daemon.run(
        *("network", "create", "--ipv6", "--subnet", "10.1.0.0/16,fd00::/64"),
        *("--gateway", "fd00::9,10.1.0.9", "--ip-range", "10.1.5.0/24,fd00::/80", "front"),
    )

    (request,) = daemon.asked(pb.CreateNetworkRequest)
    assert list(request.spec.ipam_options.configs) == [
        pb.IPAMConfig(subnet="10.1.0.0/16", gateway="10.1.0.9", ip_range="10.1.5.0/24"),
        pb.IPAMConfig(subnet="fd00::/64", gateway="fd00::9", ip_range="fd00::/80"),
    ]


def test_create_sends_unknown_drivers_without_validating_them(daemon: FakeDaemon) -> None:
    daemon.run(
        *("network", "create", "--driver", "other", "--scope", "local", "--ingress", "--ipv4"),
        *("--ipam-driver", "mine", "--ipam-opt", "a=b", "front"),
    )

    (request,) = daemon.asked(pb.CreateNetworkRequest)
    assert request.spec == pb.NetworkSpec(
        name="front",
        driver_configuration=pb.Driver(name="other"),
        scope="local",
        ingress=True,
        ipam_options=pb.IPAMOptions(driver=pb.Driver(name="mine", options={"a": "b"})),
    )


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--config-only", "--config-from", "x"], "cannot depend on another configuration network"),
        (["--ipv4=false"], "IPv4 cannot be disabled"),
        (["--gateway", "10.0.0.1"], "every ip-range or gateway must have a corresponding subnet"),
        (["--subnet", "10.0.0.0/24", "--gateway", "10.0.1.1"], "no matching subnet for gateway 10.0.1.1"),
        (
            ["--subnet", "10.0.0.0/24", "--ip-range", "10.0.1.0/28"],
            "no matching subnet for range 10.0.1.0/28",
        ),
        (["--subnet", "10.0.0.0/24", "--gateway", "x"], "invalid gateway x"),
        (["--subnet", "x", "--gateway", "10.0.0.1"], "invalid subnet x"),
        (["--aux-address", "a=10.0.0.1"], "no matching subnet for aux-address 10.0.0.1"),
        (
            [
                *("--subnet", "10.0.0.0/24", "--gateway", "10.0.0.1"),
                *("--subnet", "10.1.0.0/24", "--gateway", "10.0.0.2"),
            ],
            "cannot configure multiple gateways (10.0.0.2, 10.0.0.1) for the same subnet (10.0.0.0/24)",
        ),
    ],
)
def test_inconsistent_address_flags_are_refused(daemon: FakeDaemon, flags: list[str], text: str) -> None:
    result = daemon.run("network", "create", *flags, "front")

    assert result.exit_code == 1
    assert text in result.stderr
    assert not daemon.asked(pb.CreateNetworkRequest)


def test_ls_shows_dockers_columns_sorted_by_name(networked: FakeDaemon) -> None:
    result = networked.run("network", "ls")

    assert result.stdout == lines(
        "NETWORK ID     NAME      DRIVER    SCOPE",
        "back00000000   back      overlay   swarm",
        "net000000000   front     overlay   swarm",
        "host00000000   host      host      local",
    )


def test_ls_takes_dockers_flags(networked: FakeDaemon) -> None:
    quiet = networked.run("network", "ls", "-q", "--no-trunc", "--filter", "driver=overlay")
    template = "{{.Name}} {{.IPv4}} {{.IPv6}} {{.Internal}} {{.Labels}}"
    formatted = networked.run("network", "ls", "--format", template)

    assert quiet.stdout == lines(BACK_ID, NETWORK_ID, "host00000000000000000000a")
    assert networked.asked(pb.ListNetworksRequest)[0].filters == [pb.Filter(key="driver", values=["overlay"])]
    assert formatted.stdout.splitlines()[1] == "front true false false tier=one"


def test_inspect_shows_what_dockers_network_inspect_shows(networked: FakeDaemon) -> None:
    result = networked.run("network", "inspect", "front")

    assert json.loads(result.stdout) == [
        {
            "Name": "front",
            "Id": NETWORK_ID,
            "Created": "2026-01-02T03:04:05Z",
            "Scope": "swarm",
            "Driver": "overlay",
            "EnableIPv4": True,
            "EnableIPv6": False,
            "IPAM": {
                "Driver": "default",
                "Options": None,
                "Config": [{"Subnet": "10.0.1.0/24", "Gateway": "10.0.1.1"}],
            },
            "Internal": False,
            "Attachable": False,
            "Ingress": False,
            "ConfigFrom": {"Network": ""},
            "ConfigOnly": False,
            "Containers": None,
            "Options": {"com.docker.network.driver.overlay.vxlanid_list": "4097"},
            "Labels": {"tier": "one"},
        }
    ]


def test_inspect_shows_the_containers_that_joined_an_attachable_network(networked: FakeDaemon) -> None:
    networked.networks[1].spec.attachable = True
    node = pb.Node(id="node1")
    place = {"endpoint_id": "e1", "container_id": "c1", "name": "probe", "address": "10.0.1.232/24"}
    node.description.guests.add(network_id=NETWORK_ID, **place)
    node.description.guests.add(network_id=BACK_ID, **place)
    networked.nodes = [node]

    result = networked.run("network", "inspect", "-f", "{{json .Containers}}", "front")

    assert json.loads(result.stdout) == {
        "c1": {"Name": "probe", "EndpointID": "e1", "IPv4Address": "10.0.1.232/24", "IPv6Address": ""}
    }


def test_inspect_accepts_a_template_and_prints_the_networks_that_exist(networked: FakeDaemon) -> None:
    result = networked.run(
        "network", "inspect", "-f", "{{.Name}} {{range .IPAM.Config}}{{.Subnet}}{{end}}", "front", "missing"
    )

    assert result.exit_code == 1
    assert result.stdout == lines("front 10.0.1.0/24")
    assert "network missing not found" in result.stderr
    # Docker ends the line that it has not begun.
    assert networked.run("network", "inspect", "-f", "{{.Name}}", "missing").stdout == "\n"


def test_verbose_inspect_lists_the_services_and_tasks_on_the_network(networked: FakeDaemon) -> None:
    web = service()
    web.endpoint.virtual_ips.add(network_id=NETWORK_ID, addr="10.0.1.2/24")
    networked.services = {SERVICE_ID: web}
    task = pb.Task(id="t1", service_name="web", slot=1)
    task.networks_attachments.add(network=networked.networks[1], addresses=["10.0.1.3/24"])
    networked.tasks = [task]

    result = networked.run("network", "inspect", "-v", "front")

    assert json.loads(result.stdout)[0]["Services"] == {
        "web": {
            "VIP": "10.0.1.2",
            "Ports": [],
            "LocalLBIndex": 0,
            "Tasks": [{"Name": "web.1.t1", "EndpointIP": "10.0.1.3"}],
        }
    }


def test_rm_prints_what_it_removed_and_continues_after_a_refusal(networked: FakeDaemon) -> None:
    in_use = "network front is in use by service web"
    networked.fail("RemoveNetwork", (grpc.StatusCode.FAILED_PRECONDITION, in_use))

    result = networked.run("network", "rm", "front", "back")

    assert result.exit_code == 1
    assert result.stdout == lines("back")
    assert in_use in result.stderr
    assert [r.network_id for r in networked.asked(pb.RemoveNetworkRequest)] == ["front", "back"]


def test_rm_with_force_ignores_a_missing_network(networked: FakeDaemon) -> None:
    networked.fail("RemoveNetwork", (grpc.StatusCode.NOT_FOUND, "network x not found"))

    result = networked.run("network", "rm", "-f", "x")

    assert (result.exit_code, result.stdout) == (0, "")


def test_service_update_takes_networks_by_name(networked: FakeDaemon) -> None:
    web = service()
    web.spec.task_template.networks.add(target=NETWORK_ID)
    networked.services = {SERVICE_ID: web}
    flags = ["--network-rm", "front", "--network-add", "name=back,alias=db"]

    result = networked.run("service", "update", "-d", *flags, "web")

    assert result.exit_code == 0
    (request,) = networked.asked(pb.UpdateServiceRequest)
    assert list(request.spec.task_template.networks) == [
        pb.NetworkAttachmentConfig(target=BACK_ID, aliases=["db"])
    ]


def test_service_update_refuses_a_network_that_is_not_there(networked: FakeDaemon) -> None:
    networked.services = {SERVICE_ID: service()}

    missing = networked.run("service", "update", "-d", "--network-add", "nowhere", "web")

    assert "network nowhere not found" in missing.stderr
    assert not networked.asked(pb.UpdateServiceRequest)


def test_a_service_is_shown_with_the_names_of_its_networks(networked: FakeDaemon) -> None:
    web = service()
    web.spec.task_template.networks.add(target=NETWORK_ID)
    web.spec.task_template.networks.add(target="gone")
    networked.services = {SERVICE_ID: web}

    result = networked.run("service", "inspect", "--pretty", "web")

    assert "Networks: front gone" in result.stdout


def test_init_sends_the_address_pools_and_the_data_path_port(daemon: FakeDaemon) -> None:
    pools = ["--default-addr-pool", "10.20.0.0/16,10.30.0.0/16", "--default-addr-pool", "10.40.0.0/16"]
    daemon.run("swarm", "init", *pools, "--default-addr-pool-mask-length", "26", "--data-path-port", "7789")

    (request,) = daemon.asked(pb.SwarmInitRequest)
    assert list(request.default_addr_pool) == ["10.20.0.0/16", "10.30.0.0/16", "10.40.0.0/16"]
    assert (request.subnet_size, request.data_path_port) == (26, 7789)


@pytest.mark.parametrize("flag", ["--data-path-port", "--default-addr-pool-mask-length"])
def test_init_refuses_numbers_that_overflow_the_request_fields(daemon: FakeDaemon, flag: str) -> None:
    result = daemon.run("swarm", "init", flag, "4294967296")

    assert "must be less than 2^32, not 4294967296" in result.stderr


def diagnosis(*findings: pb.NetworkFinding) -> list[pb.DiagnoseNetworksResponse]:
    """As the daemon answers: the nodes' reports, then what they mean."""
    report = pb.NodeNetworkReport(node_id=NODE_IDS[0], report=pb.NetworkReport(balancer="nftables"))
    missing = pb.NodeNetworkReport(node_id=NODE_IDS[1], error="it did not answer")
    meaning = pb.NetworkDiagnosis(
        findings=findings, network_ids=[NETWORK_ID, BACK_ID], node_ids=[NODE_IDS[0]]
    )
    return [
        pb.DiagnoseNetworksResponse(report=report),
        pb.DiagnoseNetworksResponse(report=missing),
        pb.DiagnoseNetworksResponse(diagnosis=meaning),
    ]


DROPPED = pb.NetworkFinding(
    kind="udp-dropped", node_id=NODE_IDS[0], text="UDP 4789 is dropped", advice="let it pass"
)
NOTE = pb.NetworkFinding(
    severity=pb.FINDING_SEVERITY_NOTE, kind="sampled", network_id=NETWORK_ID, text="7 more pairs"
)


def test_diagnose_reports_a_healthy_network(networked: FakeDaemon) -> None:
    networked.diagnosis = diagnosis(NOTE)

    result = networked.run("network", "diagnose", "front")

    assert result.exit_code == 0
    assert result.stdout == lines(
        "NODE      NETWORK   FINDING",
        "*         front     7 more pairs",
        "",
        "2 networks on 1 node checked: no problem found",
    )
    assert networked.asked(pb.DiagnoseNetworksRequest) == [pb.DiagnoseNetworksRequest(reference="front")]


def test_diagnose_reports_each_fault_with_its_location_and_exits_with_an_error(networked: FakeDaemon) -> None:
    networked.diagnosis = diagnosis(DROPPED, NOTE)

    result = networked.run("network", "diagnose")

    assert result.exit_code == 1
    assert result.stdout == lines(
        "NODE      NETWORK   FINDING",
        "one       *         UDP 4789 is dropped; let it pass",
        "*         front     7 more pairs",
        "",
        "2 networks on 1 node checked: 1 problem found",
    )


def test_diagnose_prints_the_full_report_in_machine_readable_form(networked: FakeDaemon) -> None:
    networked.diagnosis = diagnosis(DROPPED)

    result = networked.run("network", "diagnose", "--json")

    assert result.exit_code == 1
    shown = json.loads(result.stdout)
    (finding,) = shown["findings"]
    assert (finding["severity"], finding["kind"], finding["node"]) == ("problem", "udp-dropped", "one")
    assert shown["networks"][0] == {"id": NETWORK_ID, "name": "front"}
    assert [each.get("error") for each in shown["nodes"]] == [None, "it did not answer"]
    assert shown["nodes"][0]["report"]["balancer"] == "nftables"


def test_diagnose_fails_if_the_response_stream_is_incomplete(networked: FakeDaemon) -> None:
    networked.diagnosis = diagnosis()[:-1]

    result = networked.run("network", "diagnose")

    assert result.exit_code == 1
    assert "the manager stopped before the diagnosis was complete" in result.stderr


def test_diagnose_prints_the_daemons_error(networked: FakeDaemon) -> None:
    networked.fail("DiagnoseNetworks", (grpc.StatusCode.NOT_FOUND, "no such network or service: nope"))

    result = networked.run("network", "diagnose", "nope")

    assert result.exit_code == 1
    assert result.stderr == "Error response from daemon: no such network or service: nope\n"


def test_prune_removes_unused_networks_after_confirmation(networked: FakeDaemon) -> None:
    networked.networks = networked.networks[1:]
    networked.fail("RemoveNetwork", (grpc.StatusCode.FAILED_PRECONDITION, "network back is in use"))

    refused = networked.run("network", "prune", input="n\n")
    assert refused.exit_code == 1
    assert networked.asked(pb.RemoveNetworkRequest) == []
    agreed = networked.run("network", "prune", input="y\n")

    assert agreed.stdout.endswith("Deleted Networks:\nfront\n\n")
    assert [r.network_id for r in networked.asked(pb.RemoveNetworkRequest)] == [BACK_ID, NETWORK_ID]


@pytest.mark.parametrize(
    ("condition", "removed"),
    [
        ("label=tier", ["front"]),
        ("label=tier=two", []),
        ("label!=tier", ["back"]),
        ("until=2026-01-01T00:00:00Z", ["back"]),
        ("until=2026-01-03T00:00:00Z", ["back", "front"]),
    ],
)
def test_prune_keeps_networks_that_do_not_match_its_filters(
    networked: FakeDaemon, condition: str, removed: list[str]
) -> None:
    networked.networks = networked.networks[1:]

    output = networked.run("network", "prune", "--force", "--filter", condition).stdout

    assert output == (lines("Deleted Networks:", *removed, "") if removed else "")


def test_prune_refuses_filters_that_it_does_not_know(networked: FakeDaemon) -> None:
    result = networked.run("network", "prune", "-f", "--filter", "driver=overlay")

    assert "invalid filter 'driver'" in result.stderr
    assert networked.requests == []


def test_ls_shows_single_labels(networked: FakeDaemon) -> None:
    requested = ("network", "ls", "--format", 'table {{.Name}}\t{{.Label "tier"}}')

    assert networked.run(*requested).stdout == lines(
        "NAME      tier", "back      ", "front     one", "host      "
    )
    assert '"Label"' not in networked.run("network", "ls", "--format", "json").stdout
    wrong = networked.run("network", "ls", "--format", '{{.Name "tier"}}')
    assert "Name is not a method but has arguments" in wrong.stderr


def test_options_without_effect_get_a_warning(cluster) -> None:
    flags = ("-d", "overlay", "--opt", "o=p", "--opt", "encrypted", "--ipam-opt", "a=b")

    result = cluster.run("network", "create", *flags, "back")

    assert (result.exit_code, result.stderr) == (
        0,
        "WARNING: these options are stored, but have no effect: a, o\n",
    )
