"""Creating, listing and removing networks through the control API, and attaching services to them."""

import pytest

from swarmlet.api import networks, pb
from swarmlet.api.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
)
from swarmlet.api.ids import ID_LENGTH
from swarmlet.api.networks import PREDEFINED_LABEL, VXLAN_IDS_OPTION, is_encrypted
from swarmlet.control.validation.network_spec import CONFIGS_MAX
from tests.builders import a_cluster, a_network, a_node, a_service, a_task
from tests.unit.control.fakes import ControlFixture, a_spec, make_fixture


def a_network_spec(name: str = "front", *subnets: str, **fields: object) -> pb.NetworkSpec:
    spec = pb.NetworkSpec(name=name, **fields)  # type: ignore[arg-type]
    for subnet in subnets:
        spec.ipam_options.configs.add(subnet=subnet)
    return spec


async def create(fixture: ControlFixture, spec: pb.NetworkSpec, operation_id: str = "") -> pb.Network:
    request = pb.CreateNetworkRequest(spec=spec, operation_id=operation_id)
    response = await fixture.control.create_network(request)
    found = fixture.store.view.networks.get(response.network_id)
    assert found is not None
    return found


async def remove(fixture: ControlFixture, reference: str) -> None:
    await fixture.control.remove_network(pb.RemoveNetworkRequest(network_id=reference))


async def names(fixture: ControlFixture, **filters: str) -> list[str]:
    requested = [pb.Filter(key=key, values=[value]) for key, value in filters.items()]
    response = await fixture.control.list_networks(pb.ListNetworksRequest(filters=requested))
    return [network.spec.name for network in response.networks]


async def test_a_network_is_a_swarm_scoped_overlay_by_default() -> None:
    fixture = make_fixture()

    network = await create(fixture, a_network_spec(labels={"tier": "one"}))

    assert len(network.id) == ID_LENGTH
    assert network.spec.driver_configuration.name == "overlay"
    assert network.spec.ipam_options.driver.name == "default"
    assert network.spec.scope == "swarm"
    assert dict(network.spec.labels) == {"tier": "one"}


@pytest.mark.parametrize("value", ["", "true", "1", "yes", "on", "anything"])
async def test_an_encrypted_network_shows_the_option_as_it_was_given(value: str) -> None:
    fixture = make_fixture()
    spec = a_network_spec()
    spec.driver_configuration.options["encrypted"] = value

    network = await create(fixture, spec)

    assert is_encrypted(network)
    shown = (await fixture.control.get_network(pb.GetNetworkRequest(reference="front"))).network
    assert dict(shown.spec.driver_configuration.options) == {"encrypted": value}


async def test_the_encrypted_option_is_refused_on_ingress() -> None:
    fixture = make_fixture()
    spec = a_network_spec(ingress=True)
    spec.driver_configuration.options["encrypted"] = ""

    with pytest.raises(InvalidArgument, match="ingress network cannot be encrypted"):
        await create(fixture, spec)


async def test_a_retried_create_request_creates_one_network() -> None:
    fixture = make_fixture()

    first = await create(fixture, a_network_spec(), operation_id="once")
    second = await create(fixture, a_network_spec(), operation_id="once")

    assert first == second
    assert len(fixture.store.view.networks) == 1


async def test_a_duplicate_network_name_is_refused() -> None:
    fixture = make_fixture(a_network("front"))

    with pytest.raises(AlreadyExists, match=r"^network with name front already exists$"):
        await create(fixture, a_network_spec())


@pytest.mark.parametrize("name", ["", "-a", "a.b", "a b", "x" * 64])
async def test_names_that_are_not_dns_labels_are_refused(name: str) -> None:
    with pytest.raises(InvalidArgument):
        await create(make_fixture(), a_network_spec(name))


@pytest.mark.parametrize("name", ["bridge", "host", "none"])
async def test_names_of_predefined_networks_are_refused(name: str) -> None:
    with pytest.raises(PermissionDenied, match=f"^operation is not permitted on predefined {name} network$"):
        await create(make_fixture(), a_network_spec(name))


@pytest.mark.parametrize("driver", ["bridge", "macvlan", "ipvlan", "overlay"])
async def test_supported_network_drivers_are_accepted(driver: str) -> None:
    network = await create(make_fixture(), a_network_spec(driver_configuration=pb.Driver(name=driver)))

    assert network.spec.driver_configuration.name == driver


async def test_unknown_drivers_and_a_second_host_network_are_refused() -> None:
    fixture = make_fixture()

    with pytest.raises(InvalidArgument, match='plugin "weave" not found'):
        await create(fixture, a_network_spec(driver_configuration=pb.Driver(name="weave")))
    with pytest.raises(PermissionDenied, match='only one instance of "host" network is allowed'):
        await create(fixture, a_network_spec(driver_configuration=pb.Driver(name="host")))


@pytest.mark.parametrize(
    ("subnet", "ip_range", "gateway", "text"),
    [
        ("10.0.9", "", "", "invalid subnet 10.0.9"),
        ("10.0.9.0", "", "", "invalid subnet 10.0.9.0"),
        ("10.0.9.1/24", "", "", "invalid subnet 10.0.9.1/24: it should be 10.0.9.0/24"),
        ("10.0.9.0/33", "", "", "invalid subnet"),
        ("10.0.9.0/255.255.255.0", "", "", "invalid subnet"),
        ("fe80::%eth0/64", "", "", "invalid subnet"),
        ("10.0.9.0/24", "", "10.0.9.1%eth0", "invalid gateway"),
        ("10.0.9.0/31", "", "", "too small"),
        ("127.0.0.0/8", "", "", "cannot be used"),
        ("224.0.0.0/8", "", "", "cannot be used"),
        ("fd00::/64", "", "", "IPv6"),
        ("10.0.9.0/24", "10.0.8.0/28", "", "subnet 10.0.9.0/24 does not contain range 10.0.8.0/28"),
        ("10.0.9.0/24", "10.0.0.0/16", "", "does not contain range"),
        ("10.0.9.0/24", "x", "", "invalid range x"),
        ("10.0.9.0/24", "", "10.0.8.1", "subnet 10.0.9.0/24 does not contain gateway 10.0.8.1"),
        ("10.0.9.0/24", "", "10.0.9.255", "does not contain gateway"),
        ("10.0.9.0/24", "", "x", "invalid gateway x"),
        ("10.0.9.0/24", "", "fd00::1", "does not contain gateway"),
        ("", "10.0.9.0/28", "", "needs a subnet"),
    ],
)
async def test_malformed_ipam_configurations_are_refused(
    subnet: str, ip_range: str, gateway: str, text: str
) -> None:
    spec = a_network_spec()
    spec.ipam_options.configs.add(subnet=subnet, ip_range=ip_range, gateway=gateway)

    with pytest.raises(InvalidArgument, match=text):
        await create(make_fixture(), spec)


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"ingress": True}, "ingress network cannot have IPv6"),
        (
            {"driver_configuration": {"options": {networks.MTU_OPTION: "1329"}}},
            "use at least 1330; IPv6 requires",
        ),
    ],
)
async def test_ipv6_is_refused_on_ingress_or_with_too_small_an_mtu(
    fields: dict[str, object], text: str
) -> None:
    with pytest.raises(InvalidArgument, match=text):
        await create(make_fixture(), a_network_spec(ipv6_enabled=True, **fields))  # type: ignore[arg-type]


async def test_ipv6_addresses_are_stored_in_canonical_form() -> None:
    spec = a_network_spec(ipv6_enabled=True)
    spec.ipam_options.configs.add(
        subnet="FD00:0:0:1:0::/64", ip_range="fd00:0:0:1::F/112", gateway="fd00:0:0:1::0A"
    )

    network = await create(make_fixture(), spec)

    (config,) = network.spec.ipam_options.configs
    assert (config.subnet, config.ip_range) == ("fd00:0:0:1::/64", "fd00:0:0:1::/112")
    assert config.gateway == "fd00:0:0:1::a"


@pytest.mark.parametrize(
    "subnets", [("10.0.9.0/24", "10.0.9.128/25"), ("10.7.3.0/24",), ("10.0.0.0/8",), ("10.7.3.64/26",)]
)
async def test_subnets_that_overlap_are_refused(subnets: tuple[str, ...]) -> None:
    held = a_network("held")
    held.ipam_options.configs.add(subnet="10.7.3.0/24")

    with pytest.raises(InvalidArgument, match=r"^Pool overlaps with other one on this address space"):
        await create(make_fixture(held), a_network_spec("front", *subnets))


async def test_a_node_local_network_may_overlap_the_subnet_of_an_overlay() -> None:
    fixture = make_fixture(
        a_network("held", ipam_options=pb.IPAMOptions(configs=[pb.IPAMConfig(subnet="10.7.3.0/24")]))
    )

    local = a_network_spec("lan", "10.7.3.0/24", driver_configuration=pb.Driver(name="macvlan"))

    assert (await create(fixture, local)).spec.ipam_options.configs[0].subnet == "10.7.3.0/24"


@pytest.mark.parametrize("mtu", ["14oo", "1400 ", "-1", "²"])
async def test_an_mtu_that_is_no_number_is_refused(mtu: str) -> None:
    spec = a_network_spec()
    spec.driver_configuration.options[networks.MTU_OPTION] = mtu

    with pytest.raises(InvalidArgument, match=f'^invalid value "{mtu}" of option com.docker.network'):
        await create(make_fixture(), spec)


async def test_a_vxlan_id_that_another_network_uses_is_refused() -> None:
    options = {"com.docker.network.driver.overlay.vxlanid_list": "5000"}
    driver = pb.Driver(name="overlay", options=options)
    fixture = make_fixture()
    await create(fixture, a_network_spec("one", driver_configuration=driver))

    for same in ("5000", "05000"):
        driver.options["com.docker.network.driver.overlay.vxlanid_list"] = same
        with pytest.raises(InvalidArgument, match="vxlan id 5000 is in use by network one"):
            await create(fixture, a_network_spec("two", driver_configuration=driver))


async def test_a_second_ingress_network_is_refused() -> None:
    fixture = make_fixture(a_network("ingress", ingress=True))

    with pytest.raises(AlreadyExists, match=r"^ingress network \(\w{25}\) is already present$"):
        await create(fixture, a_network_spec("mesh", ingress=True))


async def test_an_ingress_network_is_neither_attachable_nor_a_bridge() -> None:
    fixture = make_fixture()

    with pytest.raises(InvalidArgument, match=r"^ingress network cannot be attachable$"):
        await create(fixture, a_network_spec(ingress=True, attachable=True))
    with pytest.raises(InvalidArgument, match=r"^only overlay driver is currently supported"):
        await create(fixture, a_network_spec(ingress=True, driver_configuration=pb.Driver(name="bridge")))


async def test_a_network_is_found_by_name_id_and_id_prefix() -> None:
    network = a_network("front")
    network.next_places.append(7)
    fixture = make_fixture(network)

    for reference in ("front", network.id, network.id[:-1]):
        response = await fixture.control.get_network(pb.GetNetworkRequest(reference=reference))
        assert response.network.id == network.id
        assert not response.network.next_places
    with pytest.raises(NotFound, match=r"^network back not found$"):
        await fixture.control.get_network(pb.GetNetworkRequest(reference="back"))


async def test_network_lists_support_dockers_filters() -> None:
    host = a_network("host", scope="local", labels={PREDEFINED_LABEL: "true"})
    host.spec.driver_configuration.name = "host"
    front = a_network("web-front", scope="swarm", labels={"tier": "one"})
    fixture = make_fixture(host, front)

    assert await names(fixture) == ["host", "web-front"]
    assert await names(fixture, name="front") == ["web-front"]
    assert await names(fixture, id=front.id) == ["web-front"]
    assert await names(fixture, driver="host") == ["host"]
    assert await names(fixture, scope="swarm") == ["web-front"]
    assert await names(fixture, type="builtin") == ["host"]
    assert await names(fixture, type="custom") == ["web-front"]
    assert await names(fixture, label="tier=one") == ["web-front"]
    with pytest.raises(InvalidArgument):
        await names(fixture, colour="red")


async def test_a_network_in_use_cannot_be_removed() -> None:
    network = a_network("front")
    service = a_service(
        "web", task_template=pb.TaskSpec(networks=[pb.NetworkAttachmentConfig(target=network.id)])
    )
    fixture = make_fixture(network, service)

    with pytest.raises(FailedPrecondition, match=r"^network front is in use by service web$"):
        await remove(fixture, "front")


async def test_a_network_cannot_be_removed_until_the_last_task_on_it_has_ended() -> None:
    network = a_network("front")
    attachment = pb.NetworkAttachment(network=network, addresses=["10.0.0.2/24"])
    running = a_task(a_service("gone"), name="gone.1", networks_attachments=[attachment])
    ended = a_task(a_service("gone"), state=pb.TASK_STATE_FAILED, networks_attachments=[attachment])

    with pytest.raises(FailedPrecondition, match=r"^network front is in use by task gone.1"):
        await remove(make_fixture(network, running), "front")

    fixture = make_fixture(network, ended)
    await remove(fixture, "front")
    assert not len(fixture.store.view.networks)


async def test_predefined_networks_cannot_be_removed() -> None:
    fixture = make_fixture(a_network("host", labels={PREDEFINED_LABEL: "true"}))

    with pytest.raises(PermissionDenied, match=r"^host is a pre-defined network and cannot be removed$"):
        await remove(fixture, "host")


async def test_ingress_cannot_be_removed_while_a_port_is_published_and_its_removal_is_recorded() -> None:
    published = pb.EndpointSpec(ports=[pb.PortConfig(target_port=80)])
    service = a_service("web", endpoint_spec=published)
    ingress = a_network("ingress", ingress=True)
    with pytest.raises(FailedPrecondition, match=r"cannot be removed because service web depends on it$"):
        await remove(make_fixture(ingress, service, a_cluster()), "ingress")

    fixture = make_fixture(ingress, a_cluster())
    await remove(fixture, "ingress")

    cluster = fixture.store.view.cluster()
    assert cluster is not None
    assert cluster.ingress_removed
    with pytest.raises(FailedPrecondition, match=r"^service needs ingress network, but no ingress network"):
        request = pb.CreateServiceRequest(spec=a_spec(endpoint_spec=published))
        await fixture.control.create_service(request)
    await create(fixture, a_network_spec("mesh", ingress=True))
    await fixture.control.create_service(pb.CreateServiceRequest(spec=a_spec(endpoint_spec=published)))


async def test_attaching_a_service_to_the_same_network_twice_is_refused() -> None:
    network = a_network("front")
    attachments = [pb.NetworkAttachmentConfig(target=target) for target in ("front", network.id)]
    fixture = make_fixture(network)

    with pytest.raises(InvalidArgument, match=r"^service is already attached to network front$"):
        spec = a_spec(task_template=pb.TaskSpec(networks=attachments))
        await fixture.control.create_service(pb.CreateServiceRequest(spec=spec))


async def test_network_spec_size_and_networks_per_service_are_limited() -> None:
    labels = {"text": "x" * (16 << 10)}
    with pytest.raises(InvalidArgument, match="larger than 16384 bytes"):
        await create(make_fixture(), a_network_spec(labels=labels))

    many = [a_network(f"n{number}") for number in range(65)]
    attachments = [pb.NetworkAttachmentConfig(target=network.id) for network in many]
    spec = a_spec(task_template=pb.TaskSpec(networks=attachments))
    with pytest.raises(InvalidArgument, match="at most 64 networks"):
        await make_fixture(*many).control.create_service(pb.CreateServiceRequest(spec=spec))


async def test_a_network_with_a_standalone_container_cannot_be_removed() -> None:
    network = a_network("front")
    node = a_node("host7")
    node.description.guests.add(network_id=network.id, endpoint_id="e1", name="probe")

    with pytest.raises(
        FailedPrecondition, match=r"^network front is in use by container probe on node host7$"
    ):
        await remove(make_fixture(network, node), "front")


@pytest.mark.parametrize(
    ("driver", "subnets", "reason"),
    [
        (pb.Driver(name="overlay"), (), "use --config-from with the driver macvlan"),
        (pb.Driver(name="macvlan"), ("192.0.2.0/24",), "user specified configurations are not supported"),
        (pb.Driver(name="ipvlan", options={"parent": "eth0"}), (), "driver options are not supported"),
    ],
)
async def test_a_network_that_cannot_use_a_configuration_network_is_refused(driver, subnets, reason):
    spec = a_network_spec("lan", *subnets, driver_configuration=driver, config_from={"network": "here"})

    with pytest.raises((FailedPrecondition, InvalidArgument), match=reason):
        await create(make_fixture(pb.Cluster(id="c1")), spec)


@pytest.mark.parametrize(
    ("subnets", "warning"), [(("192.0.2.0/24",), ""), ((), "create it with an IPv4 --subnet")]
)
async def test_a_macvlan_network_warns_if_tasks_could_get_duplicate_addresses(subnets, warning):
    fixture = make_fixture(a_node())
    spec = a_network_spec("lan", *subnets, driver_configuration=pb.Driver(name="macvlan"))

    response = await fixture.control.create_network(pb.CreateNetworkRequest(spec=spec))

    assert [warning in each for each in response.warnings] == [True] * bool(warning)
    service = a_spec()
    service.task_template.networks.add(target="lan")
    assert (
        await fixture.control.create_service(pb.CreateServiceRequest(spec=service))
    ).warnings == response.warnings


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"labels": {PREDEFINED_LABEL: "true"}}, "cannot be applied by users"),
        ({"scope": "local"}, 'invalid scope "local"'),
        ({"driver_configuration": {"options": {VXLAN_IDS_OPTION: str(1 << 24)}}}, "invalid vxlan id"),
        ({"driver_configuration": {"options": {VXLAN_IDS_OPTION: "1,2"}}}, "invalid vxlan id"),
        ({"ipam_options": {"driver": {"name": "weave"}}}, "lookup of plugin weave"),
        ({"ipam_options": {"configs": [{}] * (CONFIGS_MAX + 1)}}, f"more than {CONFIGS_MAX} subnets"),
    ],
)
async def test_a_setting_that_is_invalid_for_an_overlay_network_is_refused(
    fields: dict[str, object], error: str
) -> None:
    with pytest.raises((InvalidArgument, PermissionDenied), match=error):
        await create(make_fixture(), a_network_spec(**fields))  # type: ignore[arg-type]
