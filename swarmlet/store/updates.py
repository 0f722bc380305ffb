"""Runs the update state machine (`rules.services.updates`) for a service that is about to be stored."""

from copy import deepcopy
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import is_desired_up
from swarmlet.api.updatestate import ROLLED_BACK
from swarmlet.rules.rollouts.records import record_event
from swarmlet.rules.services import updates
from swarmlet.rules.services.revision import Revision, revision_digest
from swarmlet.rules.services.spec_changes import Change, classify
from swarmlet.rules.tasks.service_kind import kind_of
from swarmlet.store.following import note_replacement, note_rollback
from swarmlet.store.lineage import dependencies_at
from swarmlet.store.rollouts import revision_number, with_rollouts
from swarmlet.store.tables import Tables


def after_event(view: Tables, current: pb.Service, event: updates.Event, now: datetime) -> pb.Service:
    """Returns the service after the event, with its rollouts."""
    current = with_rollouts(view, current, now)
    is_submitted, was_verified = isinstance(event, updates.SpecSubmitted), updates.is_verified(current)
    if (
        isinstance(event, updates.SpecSubmitted)
        and event.spec != current.spec
        and is_update_due(view, current)
    ):
        # The result must not depend on whether the orchestrator has already seen the last change.
        current = _recorded_transition(view, current, updates.Started(), now)
    if isinstance(event, updates.SpecSubmitted):
        event = updates.SpecSubmitted(with_unused_restart_counter(view, current, event.spec))
    service = _recorded_transition(view, current, event, now)
    if was_verified and not updates.is_verified(service):
        service.last_good.kind = _kind_after(view, current, event, now)
    if service.spec != current.spec:
        if not isinstance(event, updates.TaskFailed):
            note_replacement(service, current.spec)
        if not is_submitted:
            note_rollback(service, current.spec)
            _restore_needs(view, service)
    return service


def _recorded_transition(
    view: Tables, current: pb.Service, event: updates.Event, now: datetime
) -> pb.Service:
    service = updates.transition(current, event, now)
    revision = (
        current.rollouts[-1].revision if service.spec == current.spec else revision_number(view, service)
    )
    record_event(current, service, event, revision, now)
    return service


def with_unused_restart_counter(view: Tables, current: pb.Service, spec: pb.ServiceSpec) -> pb.ServiceSpec:
    """Returns the spec, with a counter above that of every task if it asks for a restart.

    Clients add 1 to the spec's counter, which a rollback has lowered. Tasks of the restart that it undoes
    would then count as restarted.
    """
    counter = spec.task_template.force_update
    if counter <= current.spec.task_template.force_update:
        return spec
    tasks = view.tasks.find("service", current.id)
    restarted = deepcopy(spec)
    restarted.task_template.force_update = max([counter, *(task.spec.force_update + 1 for task in tasks)])
    return restarted


def _kind_after(
    view: Tables, current: pb.Service, event: updates.Event, now: datetime
) -> pb.ServiceKind.ValueType:
    """Returns the kind by which the revision is judged that the event puts in place of a good one."""
    tasks = view.tasks.find("service", current.id)
    if isinstance(event, updates.RollbackRequested) and current.update_status.state not in ROLLED_BACK:
        # The previous revision was a good one too, and its own tasks may have shown that they end.
        is_previous = classify(current.previous_spec, event.spec) is not Change.RELEASE
        if is_previous and kind_of(pb.Service(spec=event.spec), tasks, now) == pb.SERVICE_KIND_WORK:
            return pb.SERVICE_KIND_WORK
    return kind_of(current, tasks, now)


def is_update_due(view: Tables, service: pb.Service) -> bool:
    """Whether the orchestrator is about to start an update of the service."""
    is_new = service.update_status.state == pb.UPDATE_STATE_NONE and service.HasField("previous_spec")
    if not is_new or is_job(service.spec.mode):
        return False
    tasks = filter(is_desired_up, view.tasks.find("service", service.id))
    return any(map(Revision(service, view.nodes.get).is_outdated, tasks))


def _restore_needs(view: Tables, service: pb.Service) -> None:
    """Gives a service that has just been rolled back the dependencies that its release last had.

    They stay unless an undone revision has changed them: a deployment that changes nothing else makes no
    revision, so the history may lack the present ones.
    """
    if not service.HasField("dependencies"):
        return
    revisions, digest = view.history.revisions_of(service.id), revision_digest(service.spec)
    matches = (revision for revision in reversed(revisions) if revision_digest(revision.spec) == digest)
    if (restored := next(matches, None)) is None:
        return
    earlier, undone = (dependencies_at(revisions, revision.number) for revision in (restored, revisions[-1]))
    successor = next((revision for revision in revisions if revision.number > restored.number), None)
    if successor is not None and successor.HasField("replaced"):
        earlier = pb.Dependencies(needs=successor.replaced.needs)
    if earlier is not None and (undone is None or earlier.needs != undone.needs):
        service.dependencies.needs[:] = earlier.needs
