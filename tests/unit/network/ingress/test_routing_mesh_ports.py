"""How the endpoint table's published ports become ingress forwarding rules."""

from ipaddress import IPv4Address

from swarmlet.api import pb
from swarmlet.network.ingress.backend import Forward
from swarmlet.network.ingress.routing_mesh import ingress_ports

INGRESS = "ingress"


def a_task(
    address: str, state: pb.EndpointState.ValueType = pb.ENDPOINT_STATE_ACTIVE, *ports: pb.PortConfig
) -> pb.TaskEndpoint:
    other = pb.TaskNetwork(network_id="back", addresses=["10.0.9.9/24"])
    network = pb.TaskNetwork(network_id=INGRESS, addresses=["fd00::2/64", f"{address}/16"])
    return pb.TaskEndpoint(state=state, ports=ports, networks=[other, network])


def a_port(published: int = 8080, target: int = 80, **fields: object) -> pb.PortConfig:
    return pb.PortConfig(published_port=published, target_port=target, **fields)  # type: ignore[arg-type]


def test_tasks_are_reached_by_their_addresses_on_the_ingress_network() -> None:
    service = pb.ServiceEndpoints(
        ports=[a_port()],
        endpoints=[
            a_task("10.0.0.6"),
            a_task("10.0.0.5"),
            a_task("10.0.0.7", pb.ENDPOINT_STATE_DRAINING),
            a_task("10.0.0.8", pb.ENDPOINT_STATE_STARTING),
        ],
    )

    assert ingress_ports([service], INGRESS) == {
        "8080/tcp": Forward(
            "tcp",
            8080,
            targets=((IPv4Address("10.0.0.5"), 80), (IPv4Address("10.0.0.6"), 80)),
            draining=((IPv4Address("10.0.0.7"), 80),),
        )
    }


def test_a_task_from_before_an_update_serves_at_its_own_target_port() -> None:
    older = a_task("10.0.0.5", pb.ENDPOINT_STATE_ACTIVE, a_port(target=81))
    service = pb.ServiceEndpoints(ports=[a_port(target=80)], endpoints=[older, a_task("10.0.0.6")])

    (port,) = ingress_ports([service], INGRESS).values()

    assert port.targets == ((IPv4Address("10.0.0.5"), 81), (IPv4Address("10.0.0.6"), 80))


def test_a_task_stays_a_backend_when_its_target_port_is_published_under_new_numbers() -> None:
    # An older manager sends what the task was made with.
    older = a_task("10.0.0.5", pb.ENDPOINT_STATE_ACTIVE, a_port(8080, 80))
    service = pb.ServiceEndpoints(ports=[a_port(8081, 80), a_port(8082, 80)], endpoints=[older])

    targets = {port: forward.targets for port, forward in ingress_ports([service], INGRESS).items()}

    assert targets == dict.fromkeys(("8081/tcp", "8082/tcp"), ((IPv4Address("10.0.0.5"), 80),))


def test_only_numbered_ingress_ports_are_forwarded_and_they_keep_their_options() -> None:
    service = pb.ServiceEndpoints(
        ports=[
            a_port(8080, host_ip="192.0.2.1", source=pb.PORT_SOURCE_PRESERVE),
            a_port(8081, host_ip="0.0.0.0"),
            a_port(8082, publish_mode=pb.PUBLISH_MODE_HOST),
            a_port(0),
            a_port(8080, protocol=pb.PORT_PROTOCOL_UDP),
        ]
    )

    assert ingress_ports([service], INGRESS) == {
        "8080/tcp": Forward("tcp", 8080, host_address=IPv4Address("192.0.2.1"), preserves_source=True),
        "8081/tcp": Forward("tcp", 8081),
        "8080/udp": Forward("udp", 8080),
    }


def test_a_task_that_is_not_on_the_ingress_network_or_lacks_the_port_is_no_backend() -> None:
    elsewhere = pb.TaskEndpoint(
        state=pb.ENDPOINT_STATE_ACTIVE, networks=[pb.TaskNetwork(network_id="x", addresses=["10.0.9.9/24"])]
    )
    without = a_task("10.0.0.5", pb.ENDPOINT_STATE_ACTIVE, a_port(9999, 99))
    service = pb.ServiceEndpoints(ports=[a_port()], endpoints=[elsewhere, without])

    assert ingress_ports([service], INGRESS) == {"8080/tcp": Forward("tcp", 8080)}
