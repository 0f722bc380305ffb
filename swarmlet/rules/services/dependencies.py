"""The `depends_on` settings that a service stores, for the tasks that the swarm starts by itself."""

from swarmlet.api import pb
from swarmlet.api.jobs import schedule_of
from swarmlet.api.modes import is_job


def dependencies_of(deployment: pb.Deployment) -> pb.Dependencies | None:
    """Returns the service's `depends_on` settings and variables; None if the deployment read no files."""
    if not deployment.key or deployment.is_partial:
        return None
    return pb.Dependencies(
        stack=deployment.stack,
        key=deployment.key,
        needs=sorted({*deployment.needs, *deployment.left_out_needs}),
        must_complete=deployment.must_complete,
        variables=deployment.variables.names,
    )


def awaited_service_of(task: pb.Task) -> str:
    """Returns the name of the dependency that the task waits for; empty if there is none.

    A leader of an older release starts such a task without clearing `awaited_service`.
    """
    return task.awaited_service if task.desired_state == task.status.state == pb.TASK_STATE_READY else ""


def runs_once(service: pb.Service) -> bool:
    """Whether the service is an unscheduled job, or others wait for its completion."""
    mode = service.spec.mode
    return service.dependencies.must_complete or (is_job(mode) and not schedule_of(mode))
