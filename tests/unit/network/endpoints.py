"""Builders of endpoint tables, and of the desired state that follows from them."""

from swarmlet.api import networks, pb
from swarmlet.network.desired_overlays import OverlayReader
from swarmlet.network.desired_state import DesiredState, Reader
from swarmlet.network.overlay_spec import OverlaySpec
from swarmlet.network.table import EndpointTable


def make_network(
    network_id: str = "n1", name: str = "front", *, vni: int = 4096, **spec: object
) -> pb.Network:
    network = pb.Network(id=network_id, spec=pb.NetworkSpec(name=name, **spec))  # type: ignore[arg-type]
    network.driver_state.name = networks.OVERLAY
    network.driver_state.options[networks.VXLAN_IDS_OPTION] = str(vni)
    network.ipam_options.configs.add(subnet="10.0.1.0/24", gateway="10.0.1.1")
    return network


def make_endpoint(
    task_id: str,
    node_id: str,
    address: str,
    state: pb.EndpointState.ValueType = pb.ENDPOINT_STATE_ACTIVE,
    network_id: str = "n1",
) -> pb.TaskEndpoint:
    place = pb.TaskNetwork(network_id=network_id, addresses=[f"{address}/24"])
    return pb.TaskEndpoint(
        task_id=task_id, node_id=node_id, state=state, networks=[place], slot=int(task_id[1:])
    )


def make_service(
    *endpoints: pb.TaskEndpoint, vip: str = "10.0.1.2/24", network_id: str = "n1"
) -> pb.ServiceEndpoints:
    place = pb.ServiceNetwork(network_id=network_id, virtual_ip=vip, aliases=["db"])
    return pb.ServiceEndpoints(service_id="s1", service_name="web", endpoints=endpoints, networks=[place])


def make_table(*services: pb.ServiceEndpoints, ingress: bool = False) -> EndpointTable:
    nodes = {
        name: pb.NodeAddress(
            node_id=name, address=f"192.168.0.{number}", ingress_address=f"10.0.1.{200 + number}/24"
        )
        for number, name in enumerate(("here", "there"), start=1)
    }
    return EndpointTable(services, {"n1": make_network(ingress=ingress)}, nodes)


def read(table: EndpointTable) -> DesiredState:
    return Reader().read(table)


def overlays(desired: DesiredState) -> list[OverlaySpec]:
    return OverlayReader("here").read(desired)
