"""Sends the orchestrator's events to the update state machine, and checks automatic rollbacks first."""

from dataclasses import replace

from swarmlet.api import pb
from swarmlet.api.updatestate import is_rolling_back
from swarmlet.control.validation.ports import port_conflict
from swarmlet.manager.orchestrator.actions import Act
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.last_good import prepare_earlier_spec
from swarmlet.manager.orchestrator.tasks import unchanged_service
from swarmlet.manager.reconcile import edit
from swarmlet.rules.services import updates
from swarmlet.store.authors import acting_as, controller
from swarmlet.store.opened_paths import opened_paths
from swarmlet.store.routes import route_conflict
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.updates import after_event

_KEEPS_CANARIES = (
    "that would drop the canaries, which ran well until a secret or config changed. Correct its data"
)


def send(context: PlanContext, event: updates.Event) -> Act:
    """Returns the action that applies the event to the service's update."""
    return Act(f"{context.service.spec.name}: {type(event).__name__}", send_event(context, event))


@edit
def send_event(tx: Transaction, context: PlanContext, event: updates.Event) -> None:
    """Applies the event, unless the service has changed since it was planned."""
    if (service := unchanged_service(tx, context.service)) is not None:
        tx.update(after_event(tx.view, service, event, context.now))


@edit
def fail_update(tx: Transaction, context: PlanContext, failure: updates.TaskFailed) -> None:
    """Pauses the update or rolls it back, by its failure action, unless the service has changed meanwhile."""
    service = unchanged_service(tx, context.service)
    if service is None:
        return
    is_first_deployment = context.is_held_back and not service.gate.HasField("stable")
    has_target = not (is_first_deployment or is_rolling_back(service) or updates.is_verified(service))
    if has_target and context.update_config.failure_action == pb.FAILURE_ACTION_ROLLBACK:
        failure = replace(failure, rollback=_plan_rollback(tx.view, service, failure))
        with acting_as(controller("auto-rollback")):
            send_event(context, failure)(tx)
    else:
        send_event(context, failure)(tx)


def _plan_rollback(view: Tables, service: pb.Service, failure: updates.TaskFailed) -> updates.Rollback:
    """Returns the rollback to the last good revision, with the obstacle that prevents it, if any."""
    spec, obstacle = prepare_earlier_spec(view, service, updates.rollback_spec(service, failure))
    if service.gate.keeps_canaries:
        return updates.Rollback(spec, _KEEPS_CANARIES)
    obstacle = obstacle or route_conflict(view, spec)
    if not obstacle and spec.endpoint_spec.ports != service.spec.endpoint_spec.ports:
        others = [other for other in view.services if other.id != service.id]
        if not any(other.spec.endpoint_spec.routes for other in others):
            # The router goes with the last route, and frees its ports.
            others = [other for other in others if not other.spec.endpoint_spec.is_router]
        obstacle = port_conflict(spec, service, others)
    if obstacle:
        return updates.Rollback(spec, obstacle)
    opened = opened_paths(view, pb.PreviewLossesRequest(specs=[spec]))
    return updates.Rollback(spec, opened_paths=[loss.text for loss in opened])
