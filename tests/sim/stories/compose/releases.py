"""Deploys releases of the project "shop" for a `MemberOperator`, and reads what the engines really run."""

import json
import re

import yaml

from tests.simulated import Behaviour

AFTER_MIGRATION = {"migrate": {"condition": "service_completed_successfully"}}
SLOW = {"replicas": 3, "update_config": {"delay": "15s"}}
"""The `deploy` of a service whose update outlasts the others."""
ROLLBACKS = ({"command": "compose -p shop rollback"}, {"command": "service rollback shop_web"})


def service(image, replicas=1, **keys):
    return {"image": image, "deploy": {"replicas": replicas}, **keys}


async def run(operator, line, status=0):
    """Runs a command, checks its exit status, and returns its output."""
    result = await operator.run(line)
    assert result.status == status, result.stdout + result.stderr
    return result.stdout + result.stderr


async def compose(operator, words, status=0):
    return await run(operator, f"compose -f {operator._directory}/compose.yaml -p shop {words}", status)


async def up(operator, flags="", status=0, **services):
    volumes = {mount.partition(":")[0]: {} for keys in services.values() for mount in keys.get("volumes", ())}
    content = yaml.safe_dump({"services": services, "volumes": volumes})
    (operator._directory / "compose.yaml").write_text(content)
    return await compose(operator, f"up {flags}", status)


def engines(operator):
    return [host.engine for host in operator.world.hosts.values()]


def images(operator, name):
    """Returns the images of a service's containers, without their digests."""
    tasks = [engine.known[task_id] for engine in engines(operator) for task_id in engine.running_task_ids()]
    own = (task.spec.container_spec.image for task in tasks if task.service_name == name)
    return sorted(image.partition("@")[0] for image in own)


def behave(operator, choose):
    """Lets new tasks behave as `choose` says, or as their image does if it returns None."""
    for engine in engines(operator):
        engine.behaviour = lambda task, engine=engine: choose(task) or engine._behaviour_of_image(task)


def crash(operator, seconds, image="bad:1"):
    crashing = Behaviour(run_seconds=seconds, exit_code=1)
    behave(operator, lambda task: crashing if task.spec.container_spec.image.startswith(image) else None)


def stored(operator, name):
    return operator._view.services.by_name(name)


def record_runs(operator, *, failing=(), seconds=1.0):
    """Lets tasks of the images `once:*` end. Returns the growing list of their images."""
    runs = []

    def choose(task):
        image = task.spec.container_spec.image
        if not image.startswith("once:"):
            return None
        runs.append(image)
        return Behaviour(run_seconds=seconds, exit_code=int(image in failing))

    behave(operator, choose)
    return runs


async def follow_advice(operator, output, command):
    await run(operator, re.search(rf'"swarmlet ({command} [^"]+)"', output)[1])


async def outcomes(operator):
    """Returns those of the project's deployments, the oldest first."""
    output = await run(operator, "stack history --format json shop")
    return [json.loads(line)["Outcome"] for line in output.splitlines()]
