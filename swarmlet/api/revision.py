"""Decides whether a task matches its service's current spec or has to be replaced.

Shared by all that have to come to the same result: the manager, which replaces tasks, and what waits for it.
"""

from __future__ import annotations

from collections.abc import Callable

from swarmlet.api import pb
from swarmlet.api.constraints import node_matches
from swarmlet.api.port_targets import serves


class Revision:
    """What the tasks of a service should look like now; made per plan, remembers comparisons."""

    def __init__(self, service: pb.Service, node_of: Callable[[str], pb.Node | None]) -> None:
        self._service = service
        self._node_of = node_of
        self._verdicts: dict[bytes, tuple[bool, bool]] = {}

    def is_outdated(self, task: pb.Task) -> bool:
        """Whether the task has to be replaced to match the service.

        Not so when only the placement changed and the task's node satisfies the new one, or when its own
        ports serve all that is published now.
        """
        template = self._service.spec.task_template
        if task.spec != template:
            differs, only_in_placement = self._compare(task.spec, template)
            node = self._node_of(task.node_id) if only_in_placement and task.node_id else None
            if differs and (node is None or not node_matches(template.placement.constraints, node)):
                return True
        return not serves(task.endpoint.spec, self._service.spec.endpoint_spec)

    def _compare(self, spec: pb.TaskSpec, template: pb.TaskSpec) -> tuple[bool, bool]:
        """(they differ, and in the placement alone); credentials for pulling are not a difference."""
        key = spec.SerializeToString(deterministic=True)
        verdict = self._verdicts.get(key)
        if verdict is None:
            mine, desired = pb.TaskSpec(), pb.TaskSpec()
            mine.CopyFrom(spec)
            desired.CopyFrom(template)
            for copy in (mine, desired):
                copy.container_spec.ClearField("pull_auth")
            differs = mine != desired
            for copy in (mine, desired):
                copy.ClearField("placement")
            verdict = self._verdicts[key] = (differs, mine == desired)
        return verdict
