"""Decides which tasks their nodes may restart in place while they have no leader. Pure.

A node cannot tell a swarm without a leader from its own isolation, in which its tasks get stand-ins. So a
task is permitted only if it does no harm beside one. `agent.restarts_in_place` applies the permit.
"""

from swarmlet.api import pb
from swarmlet.api.taskstate import is_periodic
from swarmlet.placement.overlap import guarded_share, why_once
from swarmlet.rules.data.writers import why_one_writer
from swarmlet.rules.tasks.restart_policy import CRASHES_MAX
from swarmlet.rules.tasks.slot_tasks import earlier_attempts
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.volumes import claims_of


def restart_permit(view: Tables, task: pb.Task) -> pb.RestartPermit | None:
    """Returns the task's permit; None if only a leader may replace the task."""
    service = view.services.get(task.service_id)
    if service is None or task.one_off or is_periodic(task) or why_once(view, task):
        return None
    if why_one_writer(service.spec, task.spec) and not _is_held_on_its_node(view, task):
        return None
    if guarded_share(view, task):
        # The user may have removed its node, to let it start elsewhere.
        return None
    permit = pb.RestartPermit()
    if task.spec.restart_policy.max_attempts:
        for at in sorted(earlier_attempts(task, view.tasks.find("slot", slot_key(task))))[-CRASHES_MAX:]:
            permit.earlier_attempts.add().FromDatetime(at)
    return permit


def permit_facts(service: pb.Service) -> object:
    """Returns the service's fields on which the permits of its tasks depend."""
    spec = service.spec
    return spec.task_template.placement, spec.labels, spec.backup.database, service.dependencies.must_complete


def _is_held_on_its_node(view: Tables, task: pb.Task) -> bool:
    """Whether no other node gets a stand-in for the task: it is global, or its data is pinned there."""
    return not task.slot or any(claim.spec.node_id == task.node_id for claim in claims_of(view, task))
