"""How many replicas an update or a drain leaves, and whether a disruption budget will hold a drain up."""

from collections.abc import Iterator
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.manager.orchestrator.budget import Budget, until
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.tasks import NodeFit, node_fit_of
from swarmlet.manager.preview.outcome import LossTrial, Outcome
from swarmlet.placement.overlap import Act
from swarmlet.rules.services.budget import describe_wait
from swarmlet.rules.services.revision import Revision
from swarmlet.rules.tasks.slot_tasks import slot_of
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.volumes import ignores_claims


def fewer_replicas(trial: LossTrial, outcome: Outcome) -> Iterator[pb.Loss]:
    """Reports how many replicas keep running, if each has its own data and no disruption budget is set."""
    spec = outcome.spec
    former_service = outcome.former
    replicas = spec.mode.replicated.replicas
    if former_service is None or former_service.spec.name != spec.name or outcome.is_removed or replicas < 2:
        return
    if spec.HasField("disruption_budget") or ignores_claims(spec.task_template.placement):
        return
    if outcome.left_out or not _have_own_data(outcome):
        return
    running = [slot.task for slot in outcome.slots if is_running(slot.task)]
    revision = Revision.after(former_service.spec, spec, trial.view.nodes.get)
    if spec.name in trial.change.specs:
        config = spec.rollback_config if trial.change.request.is_rollback else spec.update_config
        is_given = spec.HasField("rollback_config" if trial.change.request.is_rollback else "update_config")
        at_once = (config.parallelism or replicas) if is_given else 1
        stopping = min(at_once, sum(map(revision.is_outdated, running)))
        when = "during this update"
    else:
        stopping = sum(slot_of(task) in outcome.ended for task in running)
        when = "after this"
    if stopping:
        remaining = max(min(len(running), replicas) - stopping, 0)
        yield pb.Loss(
            kind=pb.LOSS_KIND_FEWER_REPLICAS,
            service=spec.name,
            text=f"{remaining} of the {replicas} replicas of service {spec.name} will run {when}, "
            "and each has data of its own",
            remedy="if they need a quorum, --max-unavailable (max_unavailable below x-swarmlet) limits how "
            "many may be missing",
        )


def _have_own_data(outcome: Outcome) -> bool:
    """Whether at least two slots each have a volume or path that no other slot has."""
    places = [{(data.name, data.node_id) for data in slot.data} for slot in outcome.slots]
    common = set.intersection(*places) if places else set()
    return sum(bool(slot_places - common) for slot_places in places) >= 2


class DrainBudgets:
    """The replicas that have to leave changed nodes, and their budgets. Reads the state when it is made."""

    def __init__(
        self, view: Tables, nodes: dict[str, pb.Node], now: datetime, *, awaits_successors: bool
    ) -> None:
        """Collects the tasks that must leave `nodes`, as these would be after the change, with budgets.

        `awaits_successors` holds for a drain. A host that shuts down cannot wait until they are available.
        """
        leaving = [
            task
            for node_id in nodes
            for task in view.tasks.find("node", node_id)
            if is_running(task)
            and not task.one_off
            and node_fit_of(task, view.services.get(task.service_id), nodes.get) is not NodeFit.FITS
        ]
        services = filter(None, map(view.services.get, dict.fromkeys(task.service_id for task in leaving)))
        self._drains = []
        self._overlapping: set[str] = set()
        """The ids of the tasks that stop after their successor is available, which any budget allows."""
        for service in services:
            if (budget := Budget(view, service, now)).is_set:
                members = {member.id for member in budget.members}
                tasks = [task for task in leaving if task.service_id in members]
                missing = budget.missing_besides({slot_key(task) for task in tasks})
                self._drains.append((service, budget, tasks, missing))
                context = PlanContext(view, service, now)
                own = (task for task in tasks if awaits_successors and task.service_id == service.id)
                self._overlapping.update(task.id for task in own if not context.stops_first(task, Act.MOVE))

    def losses(self, trial: LossTrial) -> Iterator[pb.Loss]:
        """Yields a loss for each service whose budget blocks the drain. Call it after the trial has run."""
        unplaced = {
            (outcome.former.id, slot)
            for outcome in trial.outcomes
            for slot in outcome.ended
            if outcome.former is not None
            and (trial.successor(outcome, slot) or pb.Task()).status.state != pb.TASK_STATE_ASSIGNED
        }
        for service, budget, leaving, missing in self._drains:
            # They leave in turn. But those that cannot run elsewhere stay missing when the next one leaves.
            staying_away = [task for task in leaving if (task.service_id, slot_of(task)) in unplaced]
            moving = [task for task in leaving if (task.service_id, slot_of(task)) not in unplaced]
            tasks = [*staying_away, *(task for task in moving if task.id not in self._overlapping)]
            needed = len(missing) + min(len(tasks), len(staying_away) + 1)
            if not tasks or needed <= budget.limit:
                continue
            trial.held.update(task.name for task in tasks[max(budget.limit - len(missing), 0) :])
            host = trial.change.view.hostname(tasks[0].node_id)
            if needed - len(missing) > budget.limit:
                names = ", ".join(sorted(task.name for task in tasks))
                text = f"service {service.spec.name} keeps running on {host}, which has {names}"
            else:
                text = f"service {service.spec.name} keeps running on {host}{until(missing)}"
            wait = pb.BudgetWait(reason=f"{text}, as {budget.describe_limit()}", remedy=budget.remedy(needed))
            yield pb.Loss(kind=pb.LOSS_KIND_BUDGET, service=service.spec.name, text=describe_wait(wait))
