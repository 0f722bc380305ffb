"""The messages of a waiting command for an update that is held or paused. Pure."""

from __future__ import annotations

from swarmlet.api import pb
from swarmlet.api.updatestate import cannot_roll_back


def describe_gate(service: pb.Service) -> str:
    """Returns the message for an update that is held at its canaries, or still paused."""
    status = service.update_status
    if status.state == pb.UPDATE_STATE_HELD:
        return status.message
    return f"its update is still paused, and its tasks keep their revision ({status.message})"


def remedy_for_pause(service: pb.Service) -> str:
    """Returns advice on which command to run after the service's update has paused."""
    name = service.spec.name
    if service.gate.stage == pb.ROLLOUT_STAGE_PRE_START:
        tasks_note = "The old tasks stay" if service.gate.HasField("stable") else "No task was started"
        return f"{tasks_note}. Deploy again, or run `swarmlet service update {name}`, to try again"
    resume = ""
    if service.update_status.failed_before_start:
        resume = f". Once the cause is fixed, `swarmlet service update {name}` resumes it"
    if cannot_roll_back(service.update_status) or not service.HasField("previous_spec"):
        return f"The update is paused: see `swarmlet service ps {name}`{resume}"
    remedy = f"The update is paused: go back with `swarmlet service rollback {name}`"
    if service.update_status.failed_port_check:
        remedy += (
            f", or, if the port is closed on purpose, run `swarmlet service update --no-port-check {name}`"
        )
    return remedy + resume


def ending(status: pb.UpdateStatus) -> str:
    """Returns the text that follows a failure's cause: a full stop, and any output of a failed pre_start."""
    lines = "".join(f"  | {line}\n" for line in status.output.splitlines())
    return f". Its output ends with:\n{lines}" if lines else ". "
