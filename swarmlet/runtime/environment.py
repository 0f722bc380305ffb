"""The environment variables that every task gets, in a container or as a program of its node.

Called by the runtimes while they prepare a task. Variables that the user sets take precedence.
"""

from collections.abc import Callable
from pathlib import Path, PurePosixPath

from swarmlet.api import pb
from swarmlet.api.tasktemplates import container_name
from swarmlet.rules.services.secret_variables import variable_value
from swarmlet.runtime.base import TaskResources, rejected_if_invalid
from swarmlet.runtime.task_files import secret_target


def task_variables(
    task: pb.Task,
    resources: TaskResources,
    *,
    address: str = "0.0.0.0",
    secrets_directory: str = "/run/secrets",
    configs_directory: str = "/",
) -> dict[str, str]:
    """Returns the SWARMLET_* and resource variables of a task.

    `address` is where the task should listen; the directories are those that contain its files. The defaults
    are for containers.
    """
    variables = {
        **_generic_variables(task),
        "SWARMLET_TASK_ADDRESS": address,
        "SWARMLET_TASK_ID": task.id,
        "SWARMLET_TASK_SLOT": str(task.slot),
        "SWARMLET_TASK_NAME": container_name(task),
        "SWARMLET_SERVICE_NAME": task.service_name,
        "SWARMLET_NODE_ID": task.node_id,
        "SWARMLET_NODE_HOSTNAME": resources.node_hostname,
    }
    if task.spec.container_spec.secrets or task.spec.container_spec.configs:
        variables["SWARMLET_SECRETS_DIR"] = secrets_directory
        variables["SWARMLET_CONFIGS_DIR"] = configs_directory
    return variables


def secret_variables(spec: pb.ContainerSpec, path_of: Callable[[PurePosixPath], Path]) -> dict[str, str]:
    """The variables that secrets fill. `path_of` finds a secret's file on this host, by its target.

    The files have their templates expanded, and outlive a restart of the daemon. Raises TaskRejected.
    """
    with rejected_if_invalid():
        return {
            name: variable_value(secret, path_of(secret_target(secret)).read_bytes())
            for secret in spec.secrets
            for name in secret.env
        }


def _generic_variables(task: pb.Task) -> dict[str, str]:
    """The task's resources, under Docker's names for the variables."""
    values: dict[str, list[str]] = {}
    for resource in task.assigned_generic_resources:
        if resource.HasField("named"):
            values.setdefault(resource.named.kind, []).append(resource.named.value)
        else:
            values.setdefault(resource.discrete.kind, []).append(str(resource.discrete.value))
    return {
        f"DOCKER_RESOURCE_{kind.upper()}": ",".join(kind_values)
        for kind, kind_values in sorted(values.items())
    }
