"""The groups into which the states of a service's update fall."""

from swarmlet.api import pb

UPDATING = (pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_HELD, pb.UPDATE_STATE_ROLLBACK_STARTED)
"""An update or a rollback is under way, or waits behind its canaries."""
PAUSED = (pb.UPDATE_STATE_PAUSED, pb.UPDATE_STATE_ROLLBACK_PAUSED)
"""An update or a rollback has failed, and waits for a user."""
UNFINISHED = (pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_HELD, pb.UPDATE_STATE_PAUSED)
"""An update has started, and has neither completed nor been rolled back."""
ROLLED_BACK = (
    pb.UPDATE_STATE_ROLLBACK_STARTED,
    pb.UPDATE_STATE_ROLLBACK_PAUSED,
    pb.UPDATE_STATE_ROLLBACK_COMPLETED,
)
"""The last change was a rollback, however far it has got."""

CANNOT_ROLL_BACK = "It cannot be rolled back"
"""In the message of a paused update. Released commands look for these words: do not change them."""


def is_rolling_back(service: pb.Service) -> bool:
    """Whether a rollback is still in progress, so that another rollback request changes nothing.

    The previous spec is then the one being undone, so a repeated rollback would otherwise restore it.
    """
    return service.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED


def tolerates(config: pb.UpdateConfig, failed_share: float) -> bool:
    """Whether this share of failed tasks is within the failure ratio."""
    # The ratio is stored in single precision, in which 0.04 is less than 1/25. Round the share alike.
    return pb.UpdateConfig(max_failure_ratio=failed_share).max_failure_ratio <= config.max_failure_ratio


def still_paused_warning(service: pb.Service) -> str:
    """Returns the warning that a change updates no task, as the update or rollback stays paused."""
    name = service.spec.name
    if service.update_status.state in ROLLED_BACK:
        kind, undo = "rollback", ""
    else:
        can_roll_back = service.HasField("previous_spec") and not cannot_roll_back(service.update_status)
        kind, undo = "update", f'; "swarmlet service rollback {name}" undoes it' if can_roll_back else ""
    return (
        f"the {kind} of service {name} has failed and stays paused, so this change updates no running task. "
        f'Once the cause is fixed, "swarmlet service update {name}" resumes it{undo}'
    )


def cannot_roll_back(status: pb.UpdateStatus) -> bool:
    """Whether a paused update's automatic rollback was refused. Releases up to 0.5 only say it in words."""
    return status.cannot_roll_back or "It cannot be rolled back" in status.message
