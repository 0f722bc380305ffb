"""One-off tasks: what they inherit from their service, and on which node they run.

For both control (`service run`) and the orchestrator (`pre_start`). The scheduler and the agents treat them
like other tasks, but they are in no slot of their service: see `slot_key` and the index "one_off".
"""

from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.defaults import STOP_GRACE_PERIOD_NS
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.modes import is_global
from swarmlet.api.taskstate import place_of
from swarmlet.rules.data.volumes import volume_names
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.store.tables import Tables, data_of
from swarmlet.store.volumes import claimable_keys, claimed_keys, is_serving, makes_claim


def one_off_task(
    view: Tables, service: pb.Service, kind: pb.OneOff.ValueType, task_id: str, now: datetime
) -> pb.Task:
    """Builds a one-off task in the state NEW from the service's spec, with its first replica's volumes."""
    task = pb.Task(
        id=task_id,
        one_off=kind,
        service_id=service.id,
        service_name=service.spec.name,
        service_labels=service.spec.labels,
        spec=service.spec.task_template,
        spec_version=service.spec_version,
        slot=0 if is_global(service.spec.mode) else 1,
        desired_state=pb.TASK_STATE_COMPLETE,
    )
    task.name = f"{service.spec.name}.{place_of(task)}"
    task.status.message = "created"
    task.status.timestamp.FromDatetime(now)
    spec, container = task.spec, task.spec.container_spec
    spec.restart_policy.CopyFrom(pb.RestartPolicy(condition=pb.RESTART_CONDITION_NONE))
    container.healthcheck.CopyFrom(pb.HealthConfig(test=["NONE"]))
    container.hostname = ""
    container.tty = container.open_stdin = False
    container.stop_grace_period_ns = STOP_GRACE_PERIOD_NS
    for attachment in spec.networks:
        del attachment.aliases[:]
    # It has to fit beside the replica whose data it needs.
    spec.resources.reservations.nano_cpus = spec.resources.reservations.memory_bytes = 0
    if kind == pb.ONE_OFF_PRE_START:
        # The replica would keep the only GPU until the step has ended. A user's run may need a GPU.
        spec.resources.ClearField("reservations")
    spec.placement.max_replicas = 0
    spec.placement.sticky_volumes = False
    cluster = view.cluster()
    if cluster is not None and not spec.log_driver.ByteSize():
        spec.log_driver.CopyFrom(cluster.spec.task_defaults.log_driver)
    return task


def override(container: pb.ContainerSpec, step: pb.PreStartStep) -> None:
    """Applies the step's command, environment, directory, user and privileges, but not its image."""
    if step.command:
        container.command[:] = step.command
    container.args[:] = step.args
    names = {entry.partition("=")[0] for entry in step.env}
    container.env[:] = [
        *(entry for entry in container.env if entry.partition("=")[0] not in names),
        *step.env,
    ]
    container.dir = step.dir or container.dir
    container.user = step.user or container.user
    if step.privileged:
        container.privileges.privileged = True


def place(view: Tables, service: pb.Service, task: pb.Task, node_id: str = "") -> None:
    """Binds the task to that node, or else to the one with its service's data, if there is any.

    Raises FailedPrecondition if several nodes may have the data.
    """
    follows_claims = claimed_keys(view, task) or any(
        makes_claim(view, task, key.name) for key in claimable_keys(view, task)
    )
    if not follows_claims:
        task.node_id = node_id or _node_with_data(view, service, task)
    elif node_id:
        # The scheduler follows the claims, and says so if they lead elsewhere.
        task.spec.placement.constraints.append(f"node.id=={node_id}")


def _node_with_data(view: Tables, service: pb.Service, task: pb.Task) -> str:
    """Returns the id of the node that has the service's data for this task; empty if none has.

    Raises FailedPrecondition if a single replica's volume is on several nodes.
    """
    volumes = volume_names(task)
    if not volumes and not data_of(task):
        return ""

    def meets_constraints(node: pb.Node | None) -> bool:
        return node is not None and node_matches(task.spec.placement.constraints, node)

    def is_active(node_id: str) -> bool:
        node = view.nodes.get(node_id)
        return node is not None and node.spec.availability == pb.NODE_AVAILABILITY_ACTIVE

    ran = [
        replica
        for replica in view.tasks.find("service", service.id)
        if replica.HasField("running_since") and not replica.is_archived
    ]
    ran = [replica for replica in ran if meets_constraints(view.nodes.get(replica.node_id))]
    serving = [replica for replica in ran if is_serving(view, replica) and is_active(replica.node_id)]
    # A directory of the host may be on every node, but a volume is waited for.
    if users := serving or (ran if volumes else []):
        return max(
            users, key=lambda replica: (replica.slot == task.slot, replica.running_since.ToNanoseconds())
        ).node_id
    for name in volumes:
        holders = [node for node in view.nodes.find("volume", name) if meets_constraints(node)]
        holders.sort(
            key=lambda node: (node.status.state != pb.NODE_STATE_READY, not is_active(node.id), node.id)
        )
        # Several replicas have a volume each, and any of these will do.
        if len(holders) > 1 and task.slot and service.spec.mode.replicated.replicas <= 1:
            hostnames = ", ".join(sorted(view.hostname(node.id) for node in holders))
            raise FailedPrecondition(
                f'its volume {name} is on {hostnames}: choose one with "swarmlet volume claim {name} NODE"'
            )
        if holders:
            return holders[0].id
    return ""
