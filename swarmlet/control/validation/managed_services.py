"""What users may do to a service that the swarm manages itself. The router is the only one."""

from copy import deepcopy

from swarmlet.api import pb
from swarmlet.api.defaults import with_defaults
from swarmlet.api.errors import FailedPrecondition
from swarmlet.rules.routes.router import ROUTER_NAME
from swarmlet.store.tables import Tables


def restarted_router(current: pb.ServiceSpec, requested: pb.ServiceSpec | None) -> pb.ServiceSpec:
    """The router's spec after an update that only forces new tasks. Raises FailedPrecondition for others."""
    restarted = deepcopy(current)
    if requested is not None:
        restarted.task_template.force_update = requested.task_template.force_update
        # Docker's clients send defaults back, and do not know the router's mark.
        desired, allowed = (with_defaults(pb.Service(spec=spec)).spec for spec in (requested, restarted))
        desired.endpoint_spec.is_router = True
        # They are not told the login either.
        desired.task_template.container_spec.pull_auth = allowed.task_template.container_spec.pull_auth
        if desired == allowed:
            return restarted
    raise FailedPrecondition(
        f"the swarm manages {ROUTER_NAME}: it can be restarted, and changed with "
        '"swarmlet swarm update --router-image" and "--router-constraint-add"'
    )


def check_removable(view: Tables, service: pb.Service) -> None:
    """Raises FailedPrecondition for the router while there are routes."""
    if service.spec.endpoint_spec.is_router and view.services.count("routed", True):
        raise FailedPrecondition(
            f'the swarm removes {ROUTER_NAME} itself, after the last route: see "swarmlet route ls"'
        )
