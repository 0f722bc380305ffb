"""Refuses changes that would disturb the move of a volume."""

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.rules.data.volumes import is_moving, volume_argument, volume_names
from swarmlet.store.tables import Tables


def check_not_moving(view: Tables, name: str) -> None:
    """Raises FailedPrecondition while a volume of this name is being moved."""
    if claim := next(filter(is_moving, view.volume_claims.find("name", name)), None):
        cancel = f"swarmlet volume move --cancel {volume_argument(claim.spec)}"
        raise FailedPrecondition(f'volume {name} is being moved: wait for that, or "{cancel}"')


def check_volumes_stay(view: Tables, service: pb.Service, spec: pb.ServiceSpec) -> None:
    """Raises FailedPrecondition if the spec would replace tasks whose volume is being moved."""
    if view.volume_claims.count("moving", True) and spec.task_template != service.spec.task_template:
        for name in {name for task in view.tasks.find("service", service.id) for name in volume_names(task)}:
            check_not_moving(view, name)
