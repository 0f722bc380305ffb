"""Builds the commands of the search. A command makes its request from the state that a client has read."""

import hashlib
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from swarmlet.api import pb
from swarmlet.store.tables import Tables
from tests.sim.harness.world.cluster_world import ClusterWorld

type Edit = Callable[[Tables, Any], object]
"""Changes a spec in place."""


@dataclass(frozen=True)
class Command:
    operation: str
    """The method of the control API."""
    request: Callable[[Tables], Any]


@dataclass(frozen=True)
class Incident:
    """Something outside the control API, after which the leader changes a spec by itself."""

    cause: Callable[[ClusterWorld], object]


def constant(operation: str, request: Any) -> Command:
    return Command(operation, lambda _: deepcopy(request))


def digest_of(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()


def _edited(view: Tables, spec: Any, edits: tuple[Edit, ...]) -> Any:
    spec = deepcopy(spec)
    for edit in edits:
        edit(view, spec)
    return spec


# ---- services


def create(name: str, *edits: Edit, work: str = "") -> Command:
    """Creates a service without replicas. `work` names the command record that fences the request."""

    def request(view: Tables) -> pb.CreateServiceRequest:
        spec = _edited(view, pb.ServiceSpec(name=name), (image("ok:1"), replicas(0), *edits))
        return pb.CreateServiceRequest(spec=spec, work_id=work and view.work.by_name(work).id)

    return Command("create_service", request)


def update(name: str, *edits: Edit, **options: Any) -> Command:
    def request(view: Tables) -> pb.UpdateServiceRequest:
        service = view.services.by_name(name)
        spec = _edited(view, service.spec, edits)
        return pb.UpdateServiceRequest(
            service_id=service.id, version=service.version.index, spec=spec, **options
        )

    return Command("update_service", request)


def remove(name: str) -> Command:
    return constant("remove_service", pb.RemoveServiceRequest(service_id=name))


def check(name: str) -> Command:
    return Command(
        "check_services", lambda view: pb.CheckServicesRequest(service_ids=[view.services.by_name(name).id])
    )


def merged(**fields: Any) -> Edit:
    return lambda _, spec: spec.MergeFrom(type(spec)(**fields))


def cleared(field: str) -> Edit:
    return lambda _, spec: spec.ClearField(field)


def container(**fields: Any) -> Edit:
    return merged(task_template={"container_spec": fields})


def image(name: str) -> Edit:
    return container(image=name)


def replicas(count: int) -> Edit:
    return merged(mode={"replicated": {"replicas": count}})


def port(number: int, **fields: Any) -> Edit:
    """Publishes only this port; 0 lets the swarm choose."""
    endpoint = pb.EndpointSpec(ports=[pb.PortConfig(published_port=number, target_port=80, **fields)])
    return lambda _, spec: spec.endpoint_spec.CopyFrom(endpoint)


def route(host: str, **options: Any) -> Edit:
    return merged(endpoint_spec={"routes": [{"host": host, "target_port": 80, "options": options or None}]})


def on_network(name: str) -> Edit:
    return merged(task_template={"networks": [{"target": name}]})


def with_volume(name: str) -> Edit:
    return container(mounts=[pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source=name, target="/data")])


def with_payload(kind: str, name: str, **fields: Any) -> Edit:
    """Mounts the newest version of a secret or config."""

    def edit(view: Tables, spec: pb.ServiceSpec) -> None:
        reference = {f"{kind}_id": view.table_of_kind(kind).by_name(name).id, f"{kind}_name": name}
        file = pb.FileTarget(name=name, uid="0", gid="0", mode=0o444)
        container(**{f"{kind}s": [{**reference, **(fields or {"file": file})}]})(view, spec)

    return edit


def end_tasks(name: str) -> Incident:
    """The running tasks of a service fail."""

    def cause(world: ClusterWorld) -> None:
        for engine in (host.engine for host in world.hosts.values()):
            for task_id in engine.running_task_ids():
                if engine.known[task_id].service_name == name:
                    engine.end_task(task_id, 1)

    return Incident(cause)


# ---- other objects


def create_payload(kind: str, name: str, data: bytes = b"first") -> Command:
    request = getattr(pb, f"Create{kind.title()}Request")
    return constant(f"create_{kind}", request(spec={"name": name, "data": data}))


def update_payload(kind: str, name: str, data: bytes) -> Command:
    def request(view: Tables) -> Any:
        current = view.table_of_kind(kind).by_name(name)
        fields = {f"{kind}_id": current.id, "version": current.version.index, "spec": {"data": data}}
        return getattr(pb, f"Update{kind.title()}Request")(**fields)

    return Command(f"update_{kind}", request)


def remove_named(kind: str, name: str) -> Command:
    return constant(f"remove_{kind}", getattr(pb, f"Remove{kind.title()}Request")(**{f"{kind}_id": name}))


def create_network(name: str, *, subnet: str = "", vxlan_id: str = "", ingress: bool = False) -> Command:
    spec = pb.NetworkSpec(name=name, ingress=ingress, driver_configuration={"name": "overlay"})
    if subnet:
        spec.ipam_options.configs.add(subnet=subnet)
    if vxlan_id:
        spec.driver_configuration.options["com.docker.network.driver.overlay.vxlanid_list"] = vxlan_id
    return constant("create_network", pb.CreateNetworkRequest(spec=spec))


def reserve_names(stack: str, network: str, *names: str) -> Command:
    def request(view: Tables) -> pb.ReserveNamesRequest:
        on_network = pb.NamesOnNetwork(network_id=view.networks.by_name(network).id, names=names)
        return pb.ReserveNamesRequest(name=stack, networks=[on_network])

    return Command("reserve_names", request)


def update_cluster(*edits: Edit) -> Command:
    def request(view: Tables) -> pb.UpdateClusterRequest:
        cluster = view.cluster()
        return pb.UpdateClusterRequest(version=cluster.version.index, spec=_edited(view, cluster.spec, edits))

    return Command("update_cluster", request)


def update_node(name: str, *edits: Edit) -> Command:
    def request(view: Tables) -> pb.UpdateNodeRequest:
        node = view.nodes.get(name)
        spec = _edited(view, node.spec, edits)
        return pb.UpdateNodeRequest(node_id=name, version=node.version.index, spec=spec)

    return Command("update_node", request)


def demote(name: str) -> Command:
    return update_node(name, lambda _, spec: setattr(spec, "role", pb.NODE_ROLE_WORKER))


def claim(volume: str, node: str, **fields: Any) -> Command:
    return constant("claim_volume", pb.ClaimVolumeRequest(name=volume, node=node, **fields))


def create_token(name: str) -> Command:
    token = pb.AccessToken(name=name, digest=digest_of(name))
    return constant("create_access_token", pb.CreateAccessTokenRequest(token=token))


def create_webhook(service: str, text: str) -> Command:
    return constant("create_webhook", pb.CreateWebhookRequest(service_id=service, digest=digest_of(text)))


def remove_webhook(service: str) -> Command:
    def request(view: Tables) -> pb.RemoveWebhookRequest:
        return pb.RemoveWebhookRequest(id=view.services.by_name(service).webhooks[0].id)

    return Command("remove_webhook", request)


def record_exec(service: str) -> Command:
    def request(view: Tables) -> pb.RecordExecRequest:
        (task,) = view.tasks.find("service", view.services.by_name(service).id)
        return pb.RecordExecRequest(task_id=task.id, program="sh")

    return Command("record_exec", request)


def begin_work(name: str, *node_ids: str, started_at: int = 0) -> Command:
    spec = pb.WorkSpec(name=name, kind="deploy", command=f"deploy {name} {started_at}", node_ids=node_ids)
    return constant("begin_work", pb.BeginWorkRequest(spec=spec, started_at={"seconds": started_at}))


def update_work(name: str, **fields: Any) -> Command:
    def request(view: Tables) -> pb.UpdateWorkRequest:
        return pb.UpdateWorkRequest(id=view.work.by_name(name).id, lease_seconds=600, **fields)

    return Command("update_work", request)
