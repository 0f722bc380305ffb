"""The one class that holds a state, commits a plan and reports the changes."""

from swarmlet.api import pb
from swarmlet.api.taskstate import is_to_run
from swarmlet.api.updatestate import PAUSED, UPDATING
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.verdicts import adoptions
from swarmlet.manager.reconcile import ReconcilePlan
from swarmlet.rules.rollouts.takeover import derived_rollout_number, is_recorded
from swarmlet.store.rollouts import with_rollouts
from swarmlet.store.tables import unwrap
from swarmlet.store.transaction import Transaction
from tests.builders import NOW
from tests.unit.manager.harness import now_or_never


def store_rollouts(view, now=NOW):
    """Gives services and tasks that a test has built their rollouts, as a new leader would.

    Times and versions stay, and a rollout without an update has succeeded.
    """
    for service in [service for service in view.services if not is_recorded(service)]:
        service.CopyFrom(with_rollouts(view, service, now))
        if service.update_status.state not in (*UPDATING, *PAUSED):
            service.rollouts[-1].state = pb.ROLLOUT_STATE_SUCCEEDED
        context = PlanContext(view, service, now)
        for task in view.tasks.find("service", service.id):
            task.rollout = task.rollout or derived_rollout_number(service, task)
            if adoptions(context, [task]):
                task.rollout = context.rollout.number
                task.adopted_at.CopyFrom(context.rollout.started_at)


class State:
    """A store, one plan, and the changes to tasks since the setup or the last `forget_changes`."""

    def __init__(self, store):
        self.store = store
        self.view = store.view
        self.plan = ReconcilePlan()
        self.forget_changes()

    def put(self, *objects):
        """Stores objects with their own times and versions, which a commit would overwrite."""
        for value in objects:
            self.view.table_for(value).put(value)

    def forget_changes(self):
        self._before = {task.id: task for task in self.view.tasks}

    def commit(self, *edits):
        """Commits the edits, or else those of the plan."""
        now_or_never(self.store.batch(edits or self.plan.edits))
        return self

    def is_dropped_after(self, change, *edits):
        """Whether the edits, or else those of the plan, write nothing once `change` has come first."""
        assert edits or self.plan.edits
        index = self.commit(change).store.applied_index
        return self.commit(*edits).store.applied_index == index

    def written(self):
        """Returns the objects that the plan would write, in their order, and commits nothing."""
        tx = Transaction(self.view, iter(["new", "newer"]).__next__)
        for edit in self.plan.edits:
            edit(tx)
        return [unwrap(change.object) for change in tx.changes]

    @property
    def created(self):
        tasks = (task for task in self.view.tasks if task.id not in self._before)
        return sorted(tasks, key=lambda task: task.slot)

    @property
    def created_slots(self):
        return [task.slot for task in self.created]

    @property
    def stopped(self):
        """The ids of the tasks that were told to stop."""
        desired = (id for id, task in self._before.items() if is_to_run(task.desired_state))
        return [id for id in desired if not is_to_run(self.view.tasks.get(id).desired_state)]

    @property
    def requeue(self):
        """The seconds until the plan's requeue time, or None."""
        return self.plan.requeue and (self.plan.requeue - NOW).total_seconds()

    @property
    def rewritten(self):
        """The updated tasks, as pairs of the old and the new version."""
        pairs = ((self._before.get(task.id), task) for task in self.view.tasks)
        return [(old, new) for old, new in pairs if old is not None and old.version != new.version]

    @property
    def effects(self):
        """What became of tasks, by name: "create web.2", "shutdown web.1", "delete web.3".

        The verb for a task that was written is its desired state.
        """
        effects = [f"create {task.name}" for task in self.created]
        for _, task in self.rewritten:
            desired = pb.TaskState.Name(task.desired_state).removeprefix("TASK_STATE_")
            effects.append(f"{desired.lower()} {task.name}")
        effects += (f"delete {old.name}" for old in self._before.values() if not self.view.tasks.get(old.id))
        return sorted(effects)
