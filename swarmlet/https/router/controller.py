"""The controller of the router's service: it exists while there is a route. Its one key is "router"."""

from collections.abc import Iterable
from datetime import datetime

from swarmlet.api import pb
from swarmlet.https.router.proxies import proxy_arguments, read_timeout_argument
from swarmlet.https.router.traffic import traffic_arguments
from swarmlet.manager.reconcile import Key, ReconcilePlan, edit
from swarmlet.rules.rollouts.records import record_creation
from swarmlet.rules.routes import router
from swarmlet.rules.services import updates
from swarmlet.store.routes import changes_routes, router_service
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.updates import after_event
from swarmlet.store.watch import ObjectChange

_KEY = "router"
_SECOND_NS = 10**9
_ARGUMENTS = (
    "--global.checkNewVersion=false",
    "--global.sendAnonymousUsage=false",
    *(f"--entryPoints.{name}.address=:{port}" for name, port in router.ENTRY_POINTS.items()),
    read_timeout_argument("https"),
    f"--entryPoints.{router.AGENT_ENTRY_POINT}.address=127.0.0.1:{router.AGENT_PORT}",
    # Requests to login services pass this entry point, with the headers that describe the client's request.
    f"--entryPoints.{router.AGENT_ENTRY_POINT}.forwardedHeaders.trustedIPs=127.0.0.1/32",
    f"--providers.file.directory={router.CONFIG_DIRECTORY}",
    # Tasks wait for every change before they stop; the default is 2 s.
    "--providers.providersThrottleDuration=50ms",
    "--log.level=WARN",
    "--log.noColor=true",
)


class RouterController:
    name = "router"

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        match change.current:
            case pb.Service() as service if service.spec.name == router.ROUTER_NAME or changes_routes(change):
                return [_KEY]
            case pb.Cluster() if change.differs(
                lambda cluster: (cluster.spec.router, cluster.router_pull_auth)
            ):
                return [_KEY]
        return []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        return [_KEY]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        current = router_service(view)
        is_due = _desired_spec(view) != (None if current is None else current.spec)
        return ReconcilePlan([_reconcile(now)] if is_due else [])


@edit
def _reconcile(tx: Transaction, now: datetime) -> None:
    """Creates, updates or deletes the router's service so that it matches the desired spec."""
    current, desired = router_service(tx.view), _desired_spec(tx.view)
    if current is None:
        if desired is not None:
            service = pb.Service(id=tx.new_id(), spec=desired, spec_version=pb.Version(index=1))
            record_creation(service, now)
            tx.create(service)
    elif desired is None:
        tx.delete(pb.Service, current.id)
    elif desired != current.spec:
        tx.update(after_event(tx.view, current, updates.SpecSubmitted(desired), now))


def _desired_spec(view: Tables) -> pb.ServiceSpec | None:
    """Returns the spec that the router's service should have; None if there are no routes."""
    cluster, current = view.cluster(), router_service(view)
    if cluster is None or not view.services.count("routed", True):
        return None
    spec = router_spec(cluster.spec.router)
    spec.task_template.container_spec.pull_auth = cluster.router_pull_auth
    if current is not None:
        spec.task_template.force_update = current.spec.task_template.force_update
    return spec


def router_spec(config: pb.RouterConfig) -> pb.ServiceSpec:
    container = pb.ContainerSpec(
        image=config.image or router.DEFAULT_IMAGE,
        args=[*_ARGUMENTS, *proxy_arguments(config), *traffic_arguments(config)],
        read_only=True,
        capability_drop=["ALL"],
        capability_add=["CAP_NET_BIND_SERVICE"],
        privileges=pb.Privileges(no_new_privileges=True),
        # Traefik gives open requests 10 s.
        stop_grace_period_ns=15 * _SECOND_NS,
    )
    # In host mode, so that the router sees its clients' addresses, and adds no hop.
    ports = [
        pb.PortConfig(target_port=port, published_port=port, publish_mode=pb.PUBLISH_MODE_HOST)
        for port in router.ENTRY_POINTS.values()
    ]
    spec = pb.ServiceSpec(
        name=router.ROUTER_NAME,
        task_template=pb.TaskSpec(
            container_spec=container,
            placement=pb.Placement(constraints=config.constraints),
            restart_policy=pb.RestartPolicy(delay_ns=_SECOND_NS, max_delay_ns=30 * _SECOND_NS),
        ),
        endpoint_spec=pb.EndpointSpec(mode=pb.ENDPOINT_MODE_DNSRR, ports=ports, is_router=True),
    )
    # A keyword of Python: the field can only be named in a string.
    getattr(spec.mode, "global").SetInParent()
    return spec
