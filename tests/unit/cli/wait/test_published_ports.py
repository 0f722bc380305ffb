"""A command that changed published ports ends when all nodes answer on them, or says which do not."""

import pytest

from swarmlet.api import pb
from swarmlet.cli.wait import published_ports
from tests.unit.cli.fakes import NODE_IDS, SERVICE_ID, FakeDaemon, in_rollout, seen, service, task

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def running(daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(published_ports, "PUBLISHED_TIMEOUT_SECONDS", 1.0)
    monkeypatch.setattr(published_ports, "LISTENING_TIMEOUT_SECONDS", 0.1)
    daemon.nodes = [pb.Node(id=NODE_IDS[0], description=pb.NodeDescription(hostname="alpha"))]
    daemon.watch = [seen(in_rollout(service(replicas=1)), task(1), snapshot=True)]


def create(daemon: FakeDaemon, *findings: pb.NetworkFinding, no_port_check: bool = True) -> tuple[int, str]:
    published = service(replicas=1)
    published.spec.no_port_check = no_port_check
    published.endpoint.ports.add(target_port=80, published_port=8080)
    running = task(1)
    running.running_since.CopyFrom(running.created_at)
    daemon.watch = [seen(in_rollout(published), running, snapshot=True)]
    daemon.diagnosis = [pb.DiagnoseNetworksResponse(diagnosis=pb.NetworkDiagnosis(findings=findings))]
    result = daemon.run("service", "create", "-q", "--name", "web", "-p", "8080:80", "nginx")
    (*_, requested) = daemon.asked(pb.DiagnoseNetworksRequest)
    assert (requested.reference, requested.published_ports) == (SERVICE_ID, True)
    return result.exit_code, result.stderr


def test_a_node_that_does_not_answer_is_named_with_the_reason(daemon: FakeDaemon) -> None:
    finding = pb.NetworkFinding(
        kind="unpublished-port", node_id=NODE_IDS[0], text="port 8080 does not answer"
    )

    assert create(daemon, finding) == (
        1,
        "alpha: port 8080 does not answer\n"
        "The cause may be a node or a broken path between nodes: see `swarmlet status` first\n",
    )
    assert len(daemon.asked(pb.DiagnoseNetworksRequest)) > 1


def test_a_port_on_which_no_task_listens_is_only_a_warning(daemon: FakeDaemon) -> None:
    finding = pb.NetworkFinding(kind="unserved-port", text="nothing listens", advice="listen")

    assert create(daemon, finding, finding) == (0, "Warning: nothing listens; listen\n")


def test_a_first_deployment_gets_more_time_to_listen(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(published_ports, "STARTING_TIMEOUT_SECONDS", 1.0)
    finding = pb.NetworkFinding(kind="unserved-port", text="nothing listens", advice="listen")

    status, warning = create(daemon, finding, no_port_check=False)

    assert status == 0 and warning.startswith("Warning: 1 s after its start, nothing listens")


def test_the_time_that_tasks_have_already_run_counts_towards_the_listening_timeout(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(published_ports, "LISTENING_TIMEOUT_SECONDS", 3.0)
    finding = pb.NetworkFinding(kind="unserved-port", text="nothing listens", advice="listen")

    assert create(daemon, finding) == (0, "Warning: nothing listens; listen\n")
    assert len(daemon.asked(pb.DiagnoseNetworksRequest)) == 1


def test_findings_unrelated_to_published_ports_are_ignored(daemon: FakeDaemon) -> None:
    assert create(daemon, pb.NetworkFinding(kind="mtu", text="too narrow")) == (0, "")
    assert len(daemon.asked(pb.DiagnoseNetworksRequest)) == 1


def test_no_node_is_queried_for_a_service_without_published_ports(daemon: FakeDaemon) -> None:
    assert daemon.run("service", "create", "-q", "nginx").exit_code == 0
    assert not daemon.asked(pb.DiagnoseNetworksRequest)


@pytest.mark.parametrize(
    ("endpoint", "is_disabled", "is_warned"),
    [
        ({"ports": [{"target_port": 80}]}, False, True),
        ({"routes": [{"target_port": 80}]}, False, True),
        ({"ports": [{"target_port": 80}]}, True, False),
        ({"ports": [{"target_port": 53, "protocol": pb.PORT_PROTOCOL_UDP}]}, False, False),
        ({}, False, False),
    ],
)
def test_an_impossible_port_check_is_a_warning_only_if_it_has_ports_to_check(
    endpoint: dict[str, object], is_disabled: bool, is_warned: bool
) -> None:
    unchecked = task(1)
    unchecked.MergeFrom(pb.Task(endpoint={"spec": endpoint}, expected_ports={"is_disabled": is_disabled}))
    unchecked.status.port_check_error = "it is hidden"

    warnings = published_ports.readiness_warnings([("web.1", unchecked)])

    assert [text.partition(",")[0] for text in warnings] == [
        "Warning: web.1: no port check (it is hidden)"
    ] * is_warned


@pytest.mark.parametrize(("command", "is_warned"), [(["CMD", "true"], False), (["NONE"], True)])
def test_a_health_check_ends_the_warning_of_an_impossible_port_check(
    command: list[str], is_warned: bool
) -> None:
    unchecked = task(1)
    unchecked.endpoint.spec.ports.add(target_port=80)
    unchecked.spec.container_spec.healthcheck.test[:] = command
    unchecked.status.port_check_error = "it uses the network of its host"

    assert bool(published_ports.readiness_warnings([("web.1", unchecked)])) is is_warned
