"""What a bad release may cost. Judged by images and tasks alone; shares no code with the product."""

from collections.abc import Callable, Collection

from swarmlet.api import pb
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

MONITOR_SECONDS = 5


class ContainmentChecker:
    """For one service with default update settings, whose `bad` images all fail within the monitor time."""

    def __init__(self, bad: Collection[str], view: Tables, violation: Callable[[str], None]) -> None:
        self._bad = bad
        self._view = view
        self._violation = violation
        self._verified = {image_of(service.spec.task_template) for service in view.services}
        self._sacrificed: set[int] = set()
        """The slots whose good task was stopped for a bad release, and that have had no good one since."""

    def hear(self, change: ObjectChange) -> bool:
        old, new = change.old, change.new
        if isinstance(old, pb.Service) and isinstance(new, pb.Service):
            self._service_changed(old, new)
        elif isinstance(new, pb.Task):
            self._task_changed(old, new)
        return False

    def _service_changed(self, old: pb.Service, new: pb.Service) -> None:
        image, state = image_of(new.spec.task_template), new.update_status.state
        if state == pb.UPDATE_STATE_COMPLETED and not self._is_bad(new.spec.task_template):
            self._verified.add(image)
        has_rolled_back = state == pb.UPDATE_STATE_ROLLBACK_STARTED != old.update_status.state
        if has_rolled_back and image not in self._verified:
            self._violation(f"an automatic rollback goes to a revision that was never verified ({image})")

    def _task_changed(self, old: object, task: pb.Task) -> None:
        is_good_and_running = not self._is_bad(task.spec) and task.status.state == pb.TASK_STATE_RUNNING
        is_repaired = is_good_and_running and task.desired_state == pb.TASK_STATE_RUNNING
        if is_repaired or task.desired_state == pb.TASK_STATE_REMOVE:
            self._sacrificed.discard(task.slot)
            return
        was_wanted = isinstance(old, pb.Task) and old.desired_state == pb.TASK_STATE_RUNNING
        if not (is_good_and_running and was_wanted) or task.HasField("node_lost_at"):
            return
        tasks = self._view.tasks.find("service", task.service_id)
        bad = [
            other
            for other in tasks
            if self._is_bad(other.spec) and other.desired_state <= pb.TASK_STATE_RUNNING
        ]
        if any(
            other.takes_place_of == task.id and not self._looks_no_better(task, other, bad) for other in bad
        ):
            self._sacrificed.add(task.slot)
        if len(self._sacrificed) > 1:
            self._violation(f"bad releases have stopped several good replicas ({sorted(self._sacrificed)})")

    def _looks_no_better(self, good: pb.Task, successor: pb.Task, bad: list[pb.Task]) -> bool:
        """Whether a good task is of a new release that has just started, while an older bad one still runs.

        Nothing shows yet which of the two works.
        """
        seconds = successor.created_at.ToSeconds() - good.running_since.ToSeconds()
        is_unproven = seconds < MONITOR_SECONDS and image_of(good.spec) not in self._verified
        running = (task for task in bad if task.status.state == pb.TASK_STATE_RUNNING)
        return is_unproven and any(task.spec_version.index < good.spec_version.index for task in running)

    def _is_bad(self, spec: pb.TaskSpec) -> bool:
        return image_of(spec).partition(":")[0] in self._bad


def image_of(spec: pb.TaskSpec) -> str:
    return spec.container_spec.image
