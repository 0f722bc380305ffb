"""Creating, finding, listing and removing services through the control API."""

import asyncio
import random
import re

import pytest

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.errors import (
    AlreadyExists,
    InvalidArgument,
    NotFound,
    NotLeader,
)
from swarmlet.api.ids import ID_LENGTH
from swarmlet.control.resources.names import generate_name
from swarmlet.control.validation.ports import check_ports
from swarmlet.control.validation.service_spec import validate_service_spec
from tests.builders import (
    a_config,
    a_global_service,
    a_network,
    a_node,
    a_secret,
    a_service,
    a_task,
    make_store,
)
from tests.unit.control.fakes import a_spec, created, drop_one, make_fixture, with_port

# ---- create


async def test_an_option_that_old_engines_ignore_gets_a_warning_that_names_the_nodes() -> None:
    nodes = [a_node(hostname) for hostname in ("old", "older", "new", "programs")]
    for node, version in zip(nodes, ("24.0.7", "20.10.24", "26.1.5+dfsg1", "0.1.0"), strict=True):
        node.description.engine.engine_version = version
        node.description.engine.runtime = "process" if version == "0.1.0" else "docker"
    fixture = make_fixture(*nodes)
    spec = a_spec()
    spec.task_template.container_spec.healthcheck.start_interval_ns = 10**9

    response = await fixture.control.create_service(pb.CreateServiceRequest(spec=spec))

    assert list(response.warnings) == [
        "the health check asks for a start interval: this requires Docker Engine 25, and there are older "
        "ones, which ignore it, on old and 1 more"
    ]


async def test_an_update_that_changes_the_options_of_a_volume_warns() -> None:
    fixture, spec = make_fixture(), a_spec()
    mount = spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d"
    )
    mount.volume_options.driver_config.options["device"] = ":/old"
    created = await fixture.control.create_service(pb.CreateServiceRequest(spec=spec))
    mount.volume_options.driver_config.options["device"] = ":/new"
    warnings = []

    for _ in range(2):
        version = fixture.store.view.services.get(created.service_id).version.index
        request = pb.UpdateServiceRequest(service_id=created.service_id, version=version, spec=spec)
        warnings += (await fixture.control.update_service(request)).warnings

    (warning,) = warnings
    assert warning.startswith("the options of volume data changed")


async def test_a_tmpfs_option_that_no_engine_accepts_is_refused() -> None:
    spec = a_spec()
    mount = spec.task_template.container_spec.mounts.add(type=pb.MOUNT_TYPE_TMPFS, target="/tmp")
    mount.tmpfs_options.options.add(words=["exec,suid"])

    with pytest.raises(InvalidArgument, match="invalid option of the tmpfs at /tmp: use exec or noexec"):
        await make_fixture().control.create_service(pb.CreateServiceRequest(spec=spec))


async def test_a_constraint_with_an_unknown_key_gets_a_warning() -> None:
    spec = a_spec()
    spec.task_template.placement.constraints.extend(["node.label.disk==ssd", "node.labels.disk==ssd"])
    spec.task_template.placement.constraints.append("node.ip==10.0.0.0/8")

    response = await make_fixture().control.create_service(pb.CreateServiceRequest(spec=spec))

    (warning,) = response.warnings
    assert warning.startswith("no node satisfies the constraint node.label.disk==ssd: its key is none of ")


async def test_a_created_service_is_stored_with_its_defaults() -> None:
    fixture = make_fixture()

    response = await fixture.control.create_service(pb.CreateServiceRequest(spec=a_spec()))

    service = fixture.store.view.services.get(response.service_id)
    assert service is not None
    assert len(service.id) == ID_LENGTH
    assert service.spec.mode.replicated.replicas == 1
    assert service.spec_version.index == 1
    assert service.version.index == response.index == fixture.store.applied_index


async def test_a_retried_create_request_creates_one_service_and_gets_the_same_response() -> None:
    fixture = make_fixture()
    request = pb.CreateServiceRequest(operation_id="once", spec=a_spec())

    first = await fixture.control.create_service(request)
    second = await fixture.control.create_service(request)

    assert second == first
    assert len(fixture.store.view.services) == 1


async def test_a_create_repeated_after_the_removal_does_not_bring_the_service_back() -> None:
    fixture = make_fixture()
    request = pb.CreateServiceRequest(operation_id="once", spec=a_spec())
    first = await fixture.control.create_service(request)
    await fixture.control.remove_service(pb.RemoveServiceRequest(service_id="web"))

    second = await fixture.control.create_service(request)

    assert second == first
    assert not len(fixture.store.view.services)


async def test_concurrent_creates_with_the_same_operation_id_create_one_service() -> None:
    fixture = make_fixture()
    request = pb.CreateServiceRequest(operation_id="once", spec=a_spec())

    responses = await asyncio.gather(*(fixture.control.create_service(request) for _ in range(5)))

    assert len({a.service_id for a in responses}) == 1
    assert len(fixture.store.view.services) == 1


async def test_a_duplicate_service_name_is_refused_with_dockers_message() -> None:
    fixture = make_fixture()
    await created(fixture, a_spec("web"))

    with pytest.raises(
        AlreadyExists, match=r"^name conflicts with an existing object: service web already exists$"
    ):
        await created(fixture, a_spec("web"))


async def test_a_service_without_a_name_gets_a_generated_name() -> None:
    fixture = make_fixture()

    service = await created(fixture, a_spec(name=""))

    validate_service_spec(service.spec, CHECKS)


def test_a_generated_service_name_is_unused_even_when_most_names_are_taken() -> None:
    name = generate_name(random.Random(1), lambda name: not name[-1].isdigit())

    assert name[-1].isdigit()


async def test_an_invalid_spec_stores_nothing() -> None:
    fixture = make_fixture()

    with pytest.raises(InvalidArgument):
        await created(fixture, a_spec(image="Not An Image"))

    assert fixture.store.applied_index == 0


async def test_a_manager_that_does_not_lead_refuses_writes_and_names_the_leader() -> None:
    fixture = make_fixture()
    fixture.consensus.elect("two")

    with pytest.raises(NotLeader) as caught:
        await created(fixture, a_spec())

    assert caught.value.leader_address == "two:2377"


async def test_a_refusal_is_confirmed_against_the_clusters_newest_state() -> None:
    fixture = make_fixture(a_service("web"))

    async def barrier() -> None:
        service = fixture.store.view.services.by_name("web")
        if service is not None:
            await drop_one(fixture, pb.Service, service.id)

    fixture.consensus.barrier = barrier  # type: ignore[method-assign]

    await created(fixture, a_spec("web"))

    assert len(fixture.store.view.services) == 1


# ---- ports


async def test_a_port_that_another_service_publishes_is_refused() -> None:
    fixture = make_fixture()
    web = await created(fixture, with_port("web", 8080))

    with pytest.raises(
        InvalidArgument,
        match=re.escape(f"port '8080' is already in use by service 'web' ({web.id}) as an ingress port"),
    ):
        await created(fixture, with_port("api", 8080))


async def test_an_ingress_port_is_refused_if_a_service_uses_it_as_a_host_port() -> None:
    fixture = make_fixture()
    web = await created(fixture, with_port("web", 8080, pb.PUBLISH_MODE_HOST))

    with pytest.raises(
        InvalidArgument,
        match=re.escape(
            f"port '8080' is already in use by service 'web' ({web.id}) as a host-published port"
        ),
    ):
        await created(fixture, with_port("api", 8080))


async def test_services_may_share_a_host_port() -> None:
    fixture = make_fixture()
    await created(fixture, with_port("web", 8080, pb.PUBLISH_MODE_HOST))

    await created(fixture, with_port("api", 8080, pb.PUBLISH_MODE_HOST))

    assert len(fixture.store.view.services) == 2


async def test_a_dynamically_assigned_port_cannot_be_published_by_another_service() -> None:
    web = a_service("web")
    web.spec.endpoint_spec.ports.add(target_port=80)
    web.endpoint.ports.add(target_port=80, published_port=30000)
    fixture = make_fixture(web)

    with pytest.raises(InvalidArgument, match="port '30000' is already in use by service 'web'"):
        await created(fixture, with_port("api", 30000))


async def test_a_port_that_an_update_has_just_released_can_be_published() -> None:
    web = a_service("web")
    web.spec.endpoint_spec.ports.add(target_port=80, published_port=81)
    web.endpoint.ports.add(target_port=80, published_port=80)

    assert await created(make_fixture(web), with_port("api", 80))


async def test_publishing_a_port_that_the_cluster_itself_uses_is_refused() -> None:
    manager = pb.Node(id="n1", description=pb.NodeDescription(hostname="alpha"))
    manager.manager_status.addr = "192.0.2.1:2377"
    fixture = make_fixture(manager, pb.Cluster(id="c1", data_path_port=7789))
    vxlan = with_port("api", 7789)
    vxlan.endpoint_spec.ports[0].protocol = pb.PORT_PROTOCOL_UDP

    for port in (2377, 2378, 7946):
        with pytest.raises(InvalidArgument, match=f"port '{port}' is already in use by manager 'alpha'"):
            await created(fixture, with_port("api", port))
    with pytest.raises(
        InvalidArgument, match="port '7789' is already in use by the cluster's overlay networks"
    ):
        await created(fixture, vxlan)

    await created(fixture, with_port("api", 2377, pb.PUBLISH_MODE_HOST))
    await created(fixture, with_port("web", 4789))


async def test_a_service_of_an_earlier_release_keeps_the_alternate_port_of_the_managers() -> None:
    manager = pb.Node(id="n1", manager_status=pb.ManagerStatus(addr="192.0.2.1:2377"))
    service = pb.Service(id="s1", spec=with_port("gossip", 7946))
    view = make_store(manager, service).view
    service.spec.endpoint_spec.ports.add(published_port=8080, target_port=80)

    check_ports(view, service.spec, CHECKS, view.services.get("s1"))


# ---- what a service refers to


async def test_a_network_referenced_by_name_is_stored_by_id() -> None:
    front = a_network("front")
    fixture = make_fixture(front)
    spec = a_spec(networks=[pb.NetworkAttachmentConfig(target="front", aliases=["www"])])

    service = await created(fixture, spec)

    (attachment,) = service.spec.task_template.networks
    assert (attachment.target, list(attachment.aliases)) == (front.id, ["www"])


async def test_an_unknown_network_is_refused() -> None:
    spec = a_spec(networks=[pb.NetworkAttachmentConfig(target="nowhere")])

    with pytest.raises(NotFound, match=r"^network nowhere not found$"):
        await created(make_fixture(), spec)


async def test_the_ingress_network_cannot_be_attached() -> None:
    fixture = make_fixture(a_network("ingress", ingress=True))
    spec = a_spec(networks=[pb.NetworkAttachmentConfig(target="ingress")])

    with pytest.raises(
        InvalidArgument, match='Service cannot be explicitly attached to the ingress network "ingress"'
    ):
        await created(fixture, spec)


async def test_secrets_and_configs_must_exist_under_their_name() -> None:
    key, conf = a_secret("key"), a_config("conf")
    fixture = make_fixture(key, conf)
    good = a_spec("good")
    container = good.task_template.container_spec
    container.secrets.add(secret_id=key.id, secret_name="key", file=pb.FileTarget(name="key"))
    container.configs.add(config_id=conf.id, config_name="conf", file=pb.FileTarget(name="conf"))
    renamed = a_spec("renamed")
    renamed.task_template.container_spec.secrets.add(
        secret_id=key.id, secret_name="other", file=pb.FileTarget(name="key")
    )
    absent = a_spec("absent")
    for number in (1, 2):
        absent.task_template.container_spec.configs.add(
            config_id=f"c{number}", config_name=f"conf{number}", file=pb.FileTarget(name=f"{number}")
        )

    await created(fixture, good)

    with pytest.raises(InvalidArgument, match=r"^secret not found: other$"):
        await created(fixture, renamed)
    with pytest.raises(InvalidArgument, match=r"^configs not found: conf1, conf2$"):
        await created(fixture, absent)


# ---- remove


async def test_a_removed_service_is_deleted_and_a_second_removal_is_not_found() -> None:
    fixture = make_fixture()
    await created(fixture, a_spec())

    await fixture.control.remove_service(pb.RemoveServiceRequest(service_id="web"))

    with pytest.raises(NotFound, match=r"^service web not found$"):
        await fixture.control.remove_service(pb.RemoveServiceRequest(service_id="web"))


async def test_a_retried_service_removal_gets_the_same_response() -> None:
    fixture = make_fixture()
    await created(fixture, a_spec())
    request = pb.RemoveServiceRequest(operation_id="once", service_id="web")

    assert await fixture.control.remove_service(request) == await fixture.control.remove_service(request)


# ---- references and lists


async def test_a_service_is_found_by_id_name_and_prefix_in_this_order() -> None:
    web = a_service("web", id="aaa1")
    api = a_service("aaa1", id="aab2")
    fixture = make_fixture(web, api)

    async def found(reference: str) -> str:
        return (await fixture.control.get_service(pb.GetServiceRequest(reference=reference))).service.id

    assert await found("aaa1") == "aaa1"
    assert await found("web") == "aaa1"
    assert await found("aab") == "aab2"
    with pytest.raises(InvalidArgument, match=r"^service aa is ambiguous \(2 matches found\)$"):
        await found("aa")
    with pytest.raises(NotFound, match=r"^service nothing not found$"):
        await found("nothing")
    with pytest.raises(InvalidArgument, match="is empty"):
        await found("")


def named(response: pb.ListServicesResponse) -> list[str]:
    return [s.spec.name for s in response.services]


@pytest.mark.parametrize(
    ("filters", "names"),
    [
        ([], ["web", "webhook", "agent"]),
        ([("name", ["web"])], ["web", "webhook"]),
        ([("name", ["webh", "ag"])], ["webhook", "agent"]),
        ([("id", ["id1"])], ["web"]),
        ([("mode", ["global"])], ["agent"]),
        ([("mode", ["replicated"]), ("name", ["webh"])], ["webhook"]),
        ([("label", ["tier=front"])], ["web"]),
        ([("label", ["tier"])], ["web", "webhook"]),
        ([("label", ["tier", "x=y"])], ["webhook"]),
        ([("label", ["tier=none"])], []),
        ([("runtime", ["container"])], ["web", "webhook", "agent"]),
        ([("runtime", ["plugin"])], []),
    ],
)
async def test_services_are_listed_by_filter(filters: list[tuple[str, list[str]]], names: list[str]) -> None:
    fixture = make_fixture(
        a_service("web", id="id1", labels={"tier": "front"}),
        a_service("webhook", id="id2", labels={"tier": "back", "x": "y"}),
        a_global_service("agent", id="id3"),
    )
    request = pb.ListServicesRequest(filters=[pb.Filter(key=k, values=v) for k, v in filters])

    assert named(await fixture.control.list_services(request)) == names


@pytest.mark.parametrize(
    ("key", "value", "text"),
    [("foo", "x", "invalid filter 'foo'"), ("mode", "x", "invalid mode filter: 'x'")],
)
async def test_an_unknown_service_filter_is_refused(key: str, value: str, text: str) -> None:
    request = pb.ListServicesRequest(filters=[pb.Filter(key=key, values=[value])])

    with pytest.raises(InvalidArgument, match=f"^{text}$"):
        await make_fixture().control.list_services(request)


async def test_the_status_counts_running_and_desired_tasks() -> None:
    web = a_service("web", replicas=3)
    agent = a_global_service("agent")
    nodes = [a_node("a"), a_node("b")]
    fixture = make_fixture(
        web,
        agent,
        *nodes,
        a_task(web, 1),
        a_task(web, 2, pb.TASK_STATE_STARTING),
        a_task(web, 3, pb.TASK_STATE_RUNNING, pb.TASK_STATE_SHUTDOWN),
        a_task(web, 3, pb.TASK_STATE_NEW),
        a_task(agent, 0, node_id=nodes[0].id),
        a_task(agent, 0, pb.TASK_STATE_FAILED, pb.TASK_STATE_SHUTDOWN, node_id=nodes[1].id),
        a_task(agent, 0, pb.TASK_STATE_ASSIGNED, node_id=nodes[1].id),
    )

    listed = (await fixture.control.list_services(pb.ListServicesRequest(status=True))).services

    counts = {s.spec.name: (s.service_status.running_tasks, s.service_status.desired_tasks) for s in listed}
    assert counts == {"web": (1, 3), "agent": (1, 2)}
    without = (await fixture.control.list_services(pb.ListServicesRequest())).services
    assert not any(s.HasField("service_status") for s in without)
