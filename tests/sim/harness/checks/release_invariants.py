"""A release that fails within its monitor time never ends as completed. Shares no code with the product."""

from collections.abc import Callable, Mapping

from swarmlet.api import pb
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange


class ReleaseChecker:
    """`crashes_after` has the images whose tasks always crash, with the seconds for which they run."""

    def __init__(
        self, crashes_after: Mapping[str, float], view: Tables, violation: Callable[[str], None]
    ) -> None:
        self._crashes_after = crashes_after
        self._view = view
        self._violation = violation
        self._releases: dict[str, str] = {}
        """By service: the image that it has got from an update which has not failed yet."""

    def hear(self, change: ObjectChange) -> bool:
        old, new = change.old, change.new
        if not isinstance(old, pb.Service) or not isinstance(new, pb.Service):
            return False
        image, config = new.spec.task_template.container_spec.image, new.spec.update_config
        state = new.update_status.state
        if image != old.spec.task_template.container_spec.image:
            self._releases[new.id] = image
        if state not in (pb.UPDATE_STATE_NONE, pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_COMPLETED):
            self._releases.pop(new.id, None)
        if state != pb.UPDATE_STATE_COMPLETED or self._releases.pop(new.id, None) is None:
            return False
        seconds = self._crashes_after.get(image.partition(":")[0])
        is_watched = config.failure_action != pb.FAILURE_ACTION_CONTINUE and not config.max_failure_ratio
        if (
            is_watched
            and seconds is not None
            and seconds < config.monitor_ns / 1e9
            and self._has_crashed(new)
        ):
            self._violation(f"a release that fails within its monitor time has completed ({new.spec.name})")
        return False

    def _has_crashed(self, service: pb.Service) -> bool:
        """Whether a task of the release has failed by itself, and not through an injected fault."""
        container = service.spec.task_template.container_spec
        return any(
            task.spec.container_spec == container
            and task.status.state == pb.TASK_STATE_FAILED
            and not task.status.interrupted
            for task in self._view.tasks.find("service", service.id)
        )
