"""The search over histories varies each field of a service's spec that the orchestrator reads."""

import ast
from pathlib import Path

from swarmlet.api import pb, updatestate
from swarmlet.manager import orchestrator
from swarmlet.rules.tasks import slot_tasks
from tests.sim.harness.histories.settings import TRAITS
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story

CHANGED_BY_ACTS = (
    "name",
    "labels",
    "mode.replicated.replicas",
    "mode.replicated_job.total_completions",
    "task_template.container_spec.image",
    "task_template.container_spec.secrets",
    "task_template.force_update",
    "task_template.networks",
    "task_template.placement.constraints",
    "networks",
    "endpoint_spec.ports",
    "endpoint_spec.routes",
)
LEFT_OUT = {
    "it only shares its name with something that the orchestrator reads": (
        "endpoint_spec.mode",
        "task_template.container_spec.labels",
        "task_template.container_spec.user",
        "task_template.container_spec.command",
        "task_template.placement.platforms",
    ),
    "it is only copied into tasks": (
        "task_template.container_spec.pull_auth",
        "task_template.has_default_log_driver",
        "task_template.log_driver.name",
        "task_template.log_driver.options",
    ),
    "the simulated programs use no processor": (
        "mode.replicated.autoscale.cpu_percent",
        "mode.replicated.autoscale.max",
        "mode.replicated.autoscale.min",
        "mode.replicated.autoscale.window_ns",
        "task_template.resources.limits.nano_cpus",
        "task_template.resources.reservations.nano_cpus",
    ),
    "it acts after an act is over, which the model cannot tell from the next act": (
        "canary.wait_ns",
        "pre_start.timeout_ns",
        "task_template.restart_policy.window_ns",
    ),
    "it acts between the runs of a scheduled job, which stories play": tuple(
        f"mode.{mode}.schedule.{field}"
        for mode in ("replicated_job", "global_job")
        for field in ("concurrency", "missed", "timeout_ns")
    ),
    "it turns off what the checks promise": (
        "no_port_check",
        "rollback_config.failure_action",
        "rollback_config.max_failure_ratio",
    ),
    "it needs data, a router, or several services of one kind, which a history lacks": (
        "disruption_budget.group",
        "endpoint_spec.is_router",
        "task_template.placement.sticky_volumes",
    ),
}


def names_read():
    """Returns the attributes and the strings in the orchestrator's code. A field is read by its name."""
    paths = [
        *Path(orchestrator.__file__).parent.glob("*.py"),
        *(Path(module.__file__) for module in (slot_tasks, updatestate)),
    ]
    nodes = [node for path in paths for node in ast.walk(ast.parse(path.read_text()))]
    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    return attributes | {node.value for node in nodes if isinstance(node, ast.Constant)}


def fields_of(message, names=None, prefix=""):
    """Returns the values of a message's innermost fields by path; with `names`, only paths of those."""
    values = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if names is not None and field.name not in names:
            continue
        if hasattr(value, "DESCRIPTOR"):
            values |= fields_of(value, names, f"{prefix}{field.name}.")
        else:
            values[prefix + field.name] = value
    return values


@story(on_workers)
async def test_each_field_that_the_orchestrator_reads_is_varied_or_left_out_for_a_reason(operator):
    specs = []
    for number, flags in enumerate(["", *(trait.flags for trait in TRAITS.values())]):
        line = (
            f"service create -d --no-resolve-image --name s{number} --constraint node.id==none {flags} ok:1"
        )
        assert (await operator.run(line)).status == 0
        specs.append(fields_of(operator._view.services.by_name(f"s{number}").spec))
    varied = {path for spec in specs for path, value in spec.items() if value != specs[0][path]}

    # The orchestrator gets the settings of a rollback by a computed name.
    read = fields_of(pb.ServiceSpec(), names_read() | {"rollback_config"})

    assert read.keys() - varied - set(CHANGED_BY_ACTS) == {
        path for paths in LEFT_OUT.values() for path in paths
    }
