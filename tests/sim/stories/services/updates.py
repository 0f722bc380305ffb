"""Commands that create and update a service, the state of its update, and its containers."""

CREATE = "service create -d --no-resolve-image --name web"
UPDATE = "service update -d --no-resolve-image"
WAITING_CREATE = "service create --no-resolve-image --name web"
WAITING_UPDATE = "service update --no-resolve-image"
ROLLBACK = "--update-failure-action rollback"


def state_of(operator):
    return operator.services()[0].update_status.state


async def run_all(operator, *lines):
    """Runs command lines that must succeed."""
    for line in lines:
        result = await operator.run(line)
        assert result.status == 0, f"{line}: {result.stderr}"


def containers(operator, image=""):
    """Returns the tasks of web that the engines really run."""
    engines = [host.engine for host in operator.world.hosts.values()]
    tasks = [engine.known[task_id] for engine in engines for task_id in engine.running_task_ids()]
    return [
        task for task in tasks if task.service_name == "web" and image in ("", task.spec.container_spec.image)
    ]


def engine_of(operator, task):
    return operator.world.hosts[task.node_id].engine


def start_as(operator, behaviour):
    for host in operator.world.hosts.values():
        host.engine.behaviour = lambda _: behaviour
