"""The scope of a network diagnosis, and its reports and findings in the control API."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, NotFound, NotLeader
from swarmlet.control.diagnostics.diagnosis import Scope, scope_of
from swarmlet.control.diagnostics.network_state import read_facts
from tests.builders import a_network, a_node, a_service, a_task, make_store
from tests.unit.control.fakes import ControlFixture, make_fixture
from tests.unit.control.frontend_fixtures import a_forwarding_manager, a_leader

FRONT = a_network("front", id="net-front")
INGRESS = a_network("ingress", id="net-ingress", ingress=True)
LOCAL = a_network("bridge", id="net-bridge", driver_configuration=pb.Driver(name="bridge"))
WEB = a_service("web", id="service-web")
WEB.spec.task_template.networks.add(target="net-front")
WEB.spec.task_template.networks.add(target="net-bridge")
WEB.spec.endpoint_spec.ports.add(target_port=80, published_port=8080)


async def diagnosed(fixture: ControlFixture, reference: str = "") -> list[pb.DiagnoseNetworksResponse]:
    request = pb.DiagnoseNetworksRequest(reference=reference)
    return [response async for response in fixture.control.diagnose_networks(request)]


@pytest.mark.parametrize(
    ("reference", "scope"),
    [
        ("", Scope(("net-front", "net-ingress"))),
        ("front", Scope(("net-front",))),
        ("net-fr", Scope(("net-front",))),
        ("ingress", Scope(("net-ingress",))),
        ("web", Scope(("net-front", "net-ingress"), "service-web")),
    ],
)
def test_a_network_or_service_reference_resolves_to_its_overlay_networks(
    reference: str, scope: Scope
) -> None:
    assert scope_of(make_store(FRONT, INGRESS, LOCAL, WEB).view, reference) == scope


def test_a_services_name_wins_over_the_beginning_of_a_networks_id() -> None:
    view = make_store(FRONT, LOCAL, a_network("other", id="web4k1"), WEB).view

    assert scope_of(view, "web") == Scope(("net-front",), "service-web")


@pytest.mark.parametrize(
    ("reference", "error", "text"),
    [
        ("nothing", NotFound, "no such network or service: nothing"),
        ("bridge", InvalidArgument, "network bridge is local to each node"),
        ("alone", InvalidArgument, "service alone is on no overlay network and publishes no port"),
        ("net-", InvalidArgument, "ambiguous"),
    ],
)
async def test_a_reference_without_an_overlay_network_is_refused_with_the_reason(
    reference: str, error: type[Exception], text: str
) -> None:
    fixture = make_fixture(FRONT, INGRESS, LOCAL, a_service("alone"))

    with pytest.raises(error, match=text):
        await diagnosed(fixture, reference)
    assert fixture.reports.asked == []


async def test_node_reports_are_streamed_before_the_findings() -> None:
    task = a_task(WEB, node_id="one")
    task.networks_attachments.add(network=FRONT, addresses=["10.0.0.3/24"])
    nodes = a_node("alpha", id="one"), a_node("beta", id="two")
    fixture = make_fixture(FRONT, INGRESS, LOCAL, *nodes, WEB, task)
    report = pb.NodeNetworkReport(node_id="one")
    report.report.networks.add(network_id="net-front")
    fixture.reports.reports = [report, pb.NodeNetworkReport(node_id="two", error="it did not answer")]

    *reports, last = await diagnosed(fixture, "web")

    assert [response.report.node_id for response in reports] == ["one", "two"]
    assert fixture.reports.asked == [(("net-front", "net-ingress"), "service-web")]
    assert not last.HasField("report")
    assert {(f.kind, f.node_id) for f in last.diagnosis.findings} == {
        ("unattached", "one"),
        ("no-report", "two"),
    }
    # Who said nothing was not looked at.
    assert list(last.diagnosis.node_ids) == ["one"]


async def test_facts_hold_the_addresses_of_tasks_ingress_and_standalone_containers() -> None:
    running = a_task(WEB, node_id="one")
    running.networks_attachments.add(network=FRONT, addresses=["10.0.0.3/24"])
    ended = a_task(WEB, node_id="one", state=pb.TASK_STATE_FAILED)
    ended.networks_attachments.add(network=FRONT, addresses=["10.0.0.4/24"])
    node = a_node("alpha", id="one")
    node.ingress.network.CopyFrom(INGRESS)
    node.ingress.addresses.append("10.255.0.2/16")
    node.description.guests.add(
        network_id="net-front", address="10.0.0.9/24", name="Probe", aliases=["asker"]
    )
    web = a_service("web", id=WEB.id)
    web.endpoint.virtual_ips.add(network_id="net-front", addr="10.0.0.2/24")

    facts = await read_facts(make_store(FRONT, INGRESS, node, web, running, ended).view, ["net-front"])

    residents = {address.ip: resident for address, resident in facts.residents.items()}
    assert residents["10.0.0.3"].is_running
    assert residents["10.0.0.3"].service_name == "web"
    assert "10.0.0.4" not in residents
    assert residents["10.255.0.2"].name == "the ingress of alpha"
    assert residents["10.0.0.9"].names == {"probe", "asker"}
    assert facts.services[WEB.id].virtual_ips == {"10.0.0.2"}


@pytest.mark.parametrize(("answer", "kinds"), [("10.0.1.2", []), ("10.0.1.99", ["stale-name"])])
async def test_a_name_may_resolve_to_an_alias_on_a_network_that_is_not_diagnosed(
    answer: str, kinds: list[str]
) -> None:
    back = a_network("shop_default", id="net-back")
    shared, own = a_service("db", id="shared-db"), a_service("shop_db", id="own-db")
    own.spec.task_template.networks.add(target=back.id, aliases=["db"])
    own.endpoint.virtual_ips.add(network_id=back.id, addr="10.0.1.2/24")
    tasks = [a_task(service, node_id="one") for service in (WEB, shared, own)]
    tasks[0].networks_attachments.add(network=FRONT, addresses=["10.0.0.3/24"])
    tasks[0].networks_attachments.add(network=back, addresses=["10.0.1.3/24"])
    tasks[1].networks_attachments.add(network=FRONT, addresses=["10.0.0.4/24"])
    tasks[2].networks_attachments.add(network=back, addresses=["10.0.1.4/24"])
    fixture = make_fixture(FRONT, LOCAL, back, a_node("alpha", id="one"), WEB, shared, own, *tasks)
    response = pb.NodeNetworkReport(node_id="one")
    response.report.networks.add(network_id=FRONT.id, addresses=["10.0.0.3", "10.0.0.4"])
    response.report.names.add(
        network_id=FRONT.id, from_address="10.0.0.3", service_id=shared.id, name="db", addresses=[answer]
    )
    fixture.reports.reports = [response]

    *_, last = await diagnosed(fixture, "front")

    assert [finding.kind for finding in last.diagnosis.findings] == kinds


async def test_only_the_leader_collects_reports() -> None:
    fixture = make_fixture(FRONT)
    fixture.consensus.elect("another")

    with pytest.raises(NotLeader):
        await diagnosed(fixture)


async def test_a_follower_relays_the_leaders_diagnosis() -> None:
    manager = a_forwarding_manager(a_node("alpha", id="one"))
    behind = a_leader(manager)
    behind.reports.reports = [pb.NodeNetworkReport(node_id="one", error="it did not answer")]

    responses = [r async for r in manager.forwarder.diagnose_networks(pb.DiagnoseNetworksRequest())]

    assert [r.report.node_id for r in responses if r.HasField("report")] == ["one"]
    assert responses[-1].HasField("diagnosis")
