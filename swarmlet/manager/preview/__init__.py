"""What a change would lose or put at risk, for commands, dry runs and the dashboard. It changes nothing.

`slots` says where the data of each slot is now. `outcome` makes the change on a scratch copy of the swarm's
state, and lets the real scheduler place the new tasks. No rule here predicts where a task goes: a second
model of the scheduler would differ from it, and each difference would be a loss that nobody is told of.

`losses` judges the data, `replicas`, `downtime` and `outages` the availability, and `settings` the rest. The
protocol calls each finding a `Loss`. Front ends ask through `stack.losses`.
"""

from collections.abc import Iterator
from datetime import datetime

from swarmlet.api import pb
from swarmlet.manager.preview.change import ProposedChange
from swarmlet.manager.preview.downtime import downtimes
from swarmlet.manager.preview.losses.comparison import compare
from swarmlet.manager.preview.losses.leftovers import forgotten_data
from swarmlet.manager.preview.losses.removed_nodes import claims_of_removed, unused_volumes
from swarmlet.manager.preview.losses.writers import path_writers, volume_writers
from swarmlet.manager.preview.outages import OutageTrial
from swarmlet.manager.preview.outcome import LossTrial
from swarmlet.manager.preview.replicas import DrainBudgets, fewer_replicas
from swarmlet.manager.preview.settings import of_settings
from swarmlet.manager.scheduler.trial import run_in_slices
from swarmlet.store.opened_paths import opened_paths
from swarmlet.store.tables import Tables


async def find_losses(view: Tables, request: pb.PreviewLossesRequest, now: datetime) -> list[pb.Loss]:
    """Returns what the change would lose or put at risk, each once."""
    losses_by_text: dict[str, pb.Loss] = {}

    def steps() -> Iterator[None]:
        for loss in losses_in_steps(view, request, now):
            if loss is not None:
                losses_by_text.setdefault(loss.text, loss)
            yield

    await run_in_slices(steps())
    return list(losses_by_text.values())


def losses_in_steps(
    view: Tables, request: pb.PreviewLossesRequest, now: datetime
) -> Iterator[pb.Loss | None]:
    """Yields the losses, some of them repeatedly, and None where the work may pause.

    `view` is only read before the first step, so it may change afterwards.
    """
    change = ProposedChange(view, request)
    trial = LossTrial(change, now)
    needs_outages = request.finds_outages or request.lists_tasks
    drains = DrainBudgets(view, change.nodes, now, awaits_successors=needs_outages)
    outages = OutageTrial(view, change.nodes, now) if needs_outages else None
    yield from [
        *claims_of_removed(change),
        *of_settings(change),
        *volume_writers(change),
        *forgotten_data(change),
        *opened_paths(view, request),
        *downtimes(view, request),
    ]
    yield from trial.run()
    blocked = list(drains.losses(trial))
    for outcome in trial.outcomes:
        yield from path_writers(trial, outcome)
        yield from compare(trial, outcome)
        yield from fewer_replicas(trial, outcome)
    yield from blocked
    yield from unused_volumes(trial)
    if outages is not None:
        yield from outages.run()
        yield from outages.losses() if request.finds_outages else ()
        yield from outages.list_tasks(trial.held) if request.lists_tasks else ()
