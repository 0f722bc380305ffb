"""Whether a service is a server, or does work that ends. Pure.

An exit with 0 fails the update of a server, and is the success of a migration. Settings cannot tell them
apart: certbot publishes port 80 and exits. So what the last good revision did decides.
"""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.defaults import monitor_ns_of
from swarmlet.api.taskstate import ended_at, has_been_ready, is_server, ready_since
from swarmlet.api.updatestate import is_rolling_back
from swarmlet.rules.services.revision import Revision
from swarmlet.rules.services.spec_changes import update_config_of
from swarmlet.rules.services.updates import is_verified
from swarmlet.rules.tasks.slot_tasks import SlotTasks, ended_by_itself, group_slots, is_done, lifetime_seconds


def kind_of(service: pb.Service, tasks: Iterable[pb.Task], now: datetime) -> pb.ServiceKind.ValueType:
    """Returns what the tasks of the service's current revision have shown it to be."""
    tasks = list(filter(Revision(service, lambda _: None).is_same_release, tasks))
    # The tasks of a stopped service are being removed, and still show what it is.
    slots = group_slots(tasks) or [SlotTasks([task]) for task in tasks if not task.one_off]
    done_count = sum(any(map(is_done, slot.tasks)) for slot in slots)
    is_serving = any(
        (is_server(task) or service.known_ports.listening) and has_stayed_up(service, task, now)
        for slot in slots
        for task in slot.tasks
    )
    if is_serving and done_count < len(slots):
        return pb.SERVICE_KIND_SERVER
    return pb.SERVICE_KIND_WORK if done_count else pb.SERVICE_KIND_UNKNOWN


def is_early_exit(service: pb.Service, task: pb.Task) -> bool:
    """Whether a completed task of a release on trial has ended too soon to be a server's."""
    config = update_config_of(
        service.spec, "rollback_config" if is_rolling_back(service) else "update_config"
    )
    is_on_trial = not is_verified(service) and config.failure_action != pb.FAILURE_ACTION_CONTINUE
    if not is_on_trial or service.dependencies.must_complete:
        return False
    monitor = timedelta(microseconds=monitor_ns_of(config) / 1000)
    return not has_been_ready(task) or ended_at(task) - ready_since(task).ToDatetime(UTC) <= monitor


def has_stayed_up(service: pb.Service, task: pb.Task, now: datetime) -> bool:
    """Whether the task has run for the monitor time, and has not ended by itself."""
    if not task.HasField("running_since") or ended_by_itself(task):
        return False
    return lifetime_seconds(task, now) >= monitor_ns_of(service.spec.update_config) / 1e9
