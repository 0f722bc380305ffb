"""Settings that no Docker Engine can run are refused, except where earlier releases could serve them."""

import pytest

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker
from swarmlet.api.errors import InvalidArgument
from tests.builders import a_cluster, a_config, a_network, a_node, a_service
from tests.unit.control.fakes import make_fixture, scaled, updated

CONFIG = a_config("site")
NETWORKS = [
    a_network(name, id=name, driver_configuration=pb.Driver(name=driver))
    for name, driver in (("host", "host"), ("none", "null"), ("front", "overlay"))
]
PORT = {"TargetPort": 80, "PublishedPort": 8080}


def settings(*networks, ports=(), **container):
    template = {"ContainerSpec": container, "Networks": [{"Target": name} for name in networks]}
    return {"TaskTemplate": template, "EndpointSpec": {"Ports": list(ports)}}


UNRUNNABLE = [
    (settings("host", "front"), "network host cannot be on another network too: remove host, or front"),
    (settings("front", "none"), "network none cannot be on another network too"),
    (settings("host", ports=[PORT]), "published ports cannot reach a task on the network host"),
    (settings("none", ports=[PORT]), "published ports cannot reach a task on the network none"),
    (settings("host", Sysctls={"net.core.somaxconn": "512"}), "net.. sysctls of its own"),
    (settings(Sysctls={"vm.max_map_count": "262144"}), "vm.max_map_count is for the whole host"),
    (settings(StopSignal="SIGTREM"), "invalid stop signal 'SIGTREM'"),
    (settings(Dir="app"), "invalid working directory 'app'"),
    (settings(Mounts=[{"Type": "volume", "Target": "/"}]), "Must not be /"),
    (settings(OomScoreAdj=1001), "between -1000 and 1000"),
    (settings(Ulimits=[{"Name": "files", "Soft": 1, "Hard": 1}]), "invalid ulimit type: files"),
    (settings(Ulimits=[{"Name": "nofile", "Soft": 200, "Hard": 100}]), "above the hard limit"),
    (settings(Hosts=["db:192.0.2.1"]), "write IP HOST"),
    (settings(Hosts=["db 192.0.2.1"]), "write IP HOST"),
    (
        settings(Configs=[{"ConfigID": CONFIG.id, "ConfigName": "site", "File": {"Name": "../a"}}]),
        "not contain",
    ),
]
RUNNABLE = [
    settings("host"),
    settings("host", ports=[{**PORT, "PublishMode": "host"}], Sysctls={"kernel.shmmax": "1000000"}),
    settings("front", Sysctls={"net.core.somaxconn": "512"}, Hosts=["host-gateway here", "2001:db8::1 a b"]),
    settings(StopSignal="SIGRTMIN+3", Ulimits=[{"Name": "CORE", "Soft": 64, "Hard": -1}]),
    settings(StopSignal="quit", Dir="/app", OomScoreAdj=1000),
    settings(StopSignal="9"),
]


def service_with(given, name="web", replicas=1):
    service = a_service(name, replicas)
    service.spec.MergeFrom(from_docker(pb.ServiceSpec, given))
    return service


def fixture_with(*objects, runtimes=("docker",)):
    nodes = [a_node(runtime) for runtime in runtimes]
    for node in nodes:
        node.description.engine.runtime = node.description.hostname
    return make_fixture(a_cluster(), CONFIG, *NETWORKS, *nodes, *objects)


async def warnings_of_creating(fixture, service):
    return list((await fixture.control.create_service(pb.CreateServiceRequest(spec=service.spec))).warnings)


@pytest.mark.parametrize(("given", "reason"), UNRUNNABLE)
async def test_an_unrunnable_setting_is_refused_on_create_and_when_an_update_adds_it(given, reason):
    plain = a_service("plain")
    fixture = fixture_with(plain)

    with pytest.raises(InvalidArgument, match=reason):
        await warnings_of_creating(fixture, service_with(given))
    with pytest.raises(InvalidArgument, match=reason):
        await updated(fixture, plain, service_with(given, "plain").spec)


@pytest.mark.parametrize("given", RUNNABLE)
async def test_similar_settings_that_work_are_accepted_without_a_warning(given):
    assert await warnings_of_creating(fixture_with(), service_with(given)) == []


@pytest.mark.parametrize(
    ("replicas", "runtimes", "count"),
    [(0, ["docker"], 1), (1, ["docker", "process"], 1), (1, ["process"], 0)],
)
async def test_an_unrunnable_setting_is_accepted_with_zero_replicas_or_a_process_node(
    replicas, runtimes, count
):
    service = service_with(settings("host", "front"), replicas=replicas)

    warnings = await warnings_of_creating(fixture_with(runtimes=runtimes), service)

    assert [text.partition(":")[0] for text in warnings] == [
        "no Docker Engine can run the tasks of web"
    ] * count


async def test_a_stored_unrunnable_service_can_be_scaled_fixed_and_rolled_back():
    old = service_with(settings("host", "front"))
    fixture = fixture_with(old)

    await updated(fixture, old, scaled(old, 3))
    await updated(fixture, old, service_with(settings("host")).spec)
    service = await updated(fixture, old, old.spec, rollback="previous")

    assert len(service.spec.task_template.networks) == 2


async def test_network_options_without_effect_get_a_warning():
    spec = pb.NetworkSpec(name="back", driver_configuration=pb.Driver(name="overlay", options={"a": "b"}))

    response = await fixture_with().control.create_network(pb.CreateNetworkRequest(spec=spec))

    assert response.warnings == ["these options are stored, but have no effect: a"]
