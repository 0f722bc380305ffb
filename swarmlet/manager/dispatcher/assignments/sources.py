"""The extension point at which features add what their tasks need to the assignments of a node."""

from typing import Protocol

from swarmlet.api import pb
from swarmlet.store.watch import ObjectChange


class AssignmentTracker(Protocol):
    """Tracks what one session has been sent from one source."""

    tasks: set[str]
    """The ids of the node's tasks that need the source. The session discards those that it unassigns."""

    def note(self, task: pb.Task) -> None:
        """Adds an assigned task to `tasks` if it needs the source."""

    def send(self, assignments: pb.Assignments) -> None:
        """Adds to the message what has changed since the last call."""


class AssignmentSource(Protocol):
    """Data that a feature derives from the store, and caches for all sessions."""

    def is_affected_by(self, change: ObjectChange) -> bool: ...
    def invalidate(self) -> None: ...
    def new_tracker(self) -> AssignmentTracker: ...
