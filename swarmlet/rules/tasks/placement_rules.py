"""Decides which placement rules apply to a task. Pure.

A service's placement changes without replacing its tasks, so the rules that a task was created with may be
obsolete. The orchestrator stores the result in the task (`manager.orchestrator.kept_tasks`).
"""

from collections.abc import Callable

from swarmlet.api import pb
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.services.revision import Revision
from swarmlet.rules.services.updates import last_good_spec


class PlacementRules:
    """The placement rules of one service's tasks. Made per plan; it caches comparisons."""

    def __init__(self, service: pb.Service, node_of: Callable[[str], pb.Node | None]) -> None:
        self._node_of = node_of
        self._specs = service.spec, last_good_spec(service)
        self._revisions: list[Revision] = []

    def of(self, task: pb.Task) -> pb.Placement:
        """Returns the placement of the revision that the task runs: the current or the last good one.

        A task keeps its own placement if it runs neither, or if its node does not meet that revision's
        constraints. An update then replaces it in its turn.
        """
        task_placement = task.spec.placement
        current, good = (spec.task_template.placement for spec in self._specs)
        if task_placement == current == good:
            return task_placement
        if not self._revisions:
            self._revisions = [Revision(pb.Service(spec=spec), self._node_of) for spec in self._specs]
        runs_current, runs_good = (revision.is_same_release(task) for revision in self._revisions)
        node = self._node_of(task.node_id)
        if runs_current and (
            task_placement == current or (node is not None and node_matches(current.constraints, node))
        ):
            return current
        # An update replaces a task of the current release that has no node, and so tries the new placement.
        may_stay = not runs_current if node is None else node_matches(good.constraints, node)
        return good if runs_good and may_stay else task_placement

    def apply(self, task: pb.Task) -> None:
        """Sets the task's placement to the rules that apply to it."""
        if (placement := self.of(task)) != task.spec.placement:
            task.spec.placement.CopyFrom(placement)
