"""When a service would have a second task that writes to one local volume, and what users are told. Pure.

With `single_writer` that is refused. Without the setting it gets a warning; set to false, it is intended.
"""

from __future__ import annotations

from collections.abc import Iterable

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.modes import is_global
from swarmlet.rules.backups.data_directories import database_mounts
from swarmlet.rules.storage import data_mounts, storages
from swarmlet.rules.volumes import describe_volumes, written_volumes

_RISK = "which can destroy a database"


def shared_by_tasks(spec: pb.ServiceSpec) -> list[str]:
    """The local volumes that several tasks of the service may write to on one node."""
    if spec.task_template.placement.max_replicas == 1 or not _concurrency(spec.mode):
        return []
    names = written_volumes(spec.task_template)
    # Concurrent runs of a job have the same slots.
    return names if _has_concurrent_runs(spec.mode) else [n for n in names if ".Task.Slot" not in n]


def single_writer_refusal(spec: pb.ServiceSpec) -> str:
    """Why a single writer cannot have this spec; empty if it can. The spec's own setting does not count."""
    if is_global(spec.mode):
        names = written_volumes(spec.task_template)
        cause = "a task on every node"
        remedy = "use one replica"
    else:
        names = shared_by_tasks(spec)
        cause = _concurrency(spec.mode)
        remedy = "give each replica its own, such as data-{{.Task.Slot}}"
    if not names:
        return ""
    return (
        f"service {spec.name} is the single writer of {describe_volumes(names)}, and cannot have {cause}: "
        f"{remedy}, or allow several writers with {several_writers_setting(spec)}"
    )


def rollback_refusal(current: pb.ServiceSpec, previous: pb.ServiceSpec) -> str:
    """Why a single writer cannot go back to that spec, even to one from before it had the setting."""
    is_single = any(spec.task_template.placement.single_writer for spec in (current, previous))
    return single_writer_refusal(previous) if is_single else ""


def second_writer_warning(spec: pb.ServiceSpec, before: pb.ServiceSpec | None) -> str:
    """Returns a warning if the change gives a volume a second writer without saying so; else empty."""
    known = shared_by_tasks(before) if before is not None else []
    names = [name for name in shared_by_tasks(spec) if name not in known]
    if not names or spec.task_template.placement.HasField("single_writer"):
        return ""
    return (
        f"with {_concurrency(spec.mode)}, several tasks of service {spec.name} may write to the same local "
        f"{describe_volumes(names)}, {_RISK}. A name such as data-{{{{.Task.Slot}}}} gives each replica "
        f"its own. {_choice(spec)}"
    )


def allows_writers(spec: pb.ServiceSpec) -> bool:
    """Whether the service says that several writers are intended."""
    placement = spec.task_template.placement
    return placement.HasField("single_writer") and not placement.single_writer


def why_one_writer(spec: pb.ServiceSpec, *earlier: pb.TaskSpec) -> str:
    """Says why two tasks of a slot never run at once, whatever the order; empty if they may.

    `earlier` are the specs of tasks that the service still has.
    """
    for task in (spec.task_template, *earlier):
        if mounts := guarded_mounts(spec, task):
            is_single = spec.task_template.placement.single_writer
            return (
                "it is the single writer of its data"
                if is_single
                else f"it keeps a database in {mounts[0].target}"
            )
    return ""


def guarded_mounts(spec: pb.ServiceSpec, task: pb.TaskSpec) -> list[pb.Mount]:
    """The mounts of a task of this service that no two tasks may have open."""
    if allows_writers(spec):
        return []
    mounts = database_mounts(task, is_database=bool(spec.backup.database))
    return mounts or (data_mounts(task) if spec.task_template.placement.single_writer else [])


def writable_paths(spec: pb.ServiceSpec) -> set[str]:
    """The paths of the node in which the service may keep data."""
    return {each.source for each in storages(spec.task_template) if each.is_path}


def rollout_configs(spec: pb.ServiceSpec) -> dict[str, pb.UpdateConfig]:
    """The settings of updates and of rollbacks, by the word that their flags begin with."""
    return {"update": spec.update_config, "rollback": spec.rollback_config}


def stop_first_flags(kinds: Iterable[str]) -> str:
    return " ".join(f"--{kind}-order stop-first" for kind in kinds)


def keep_stop_first(earlier: pb.ServiceSpec, present: pb.ServiceSpec) -> None:
    """Edits the spec that a rollback goes back to, so that it gives no path a second writer again."""
    if (allows_writers(earlier) and allows_writers(present)) or not writable_paths(earlier):
        return
    for kind, config in rollout_configs(earlier).items():
        order = rollout_configs(present)[kind].order
        if config.order == pb.UPDATE_ORDER_START_FIRST != order:
            config.order = order


def rerun_refusal(spec: pb.ServiceSpec) -> str:
    """Why `service run` needs a command for this service; empty if it needs none."""
    names = written_volumes(spec.task_template)
    if not names or not spec.task_template.placement.single_writer:
        return ""
    return (
        f"service {spec.name} is the single writer of {describe_volumes(names)}, and without a command this "
        f'would start its program a second time: give one, as in "swarmlet service run {spec.name} sh"'
    )


def rerun_warning(spec: pb.ServiceSpec) -> str:
    """The warning for `service run` without a command while a task of the service runs; may be empty."""
    names = written_volumes(spec.task_template)
    if not names or spec.task_template.placement.HasField("single_writer"):
        return ""
    return (
        f"without a command, this starts the program of service {spec.name} a second time on its "
        f"{describe_volumes(names)}, {_RISK}. {_choice(spec)}"
    )


def several_writers_setting(spec: pb.ServiceSpec) -> str:
    """Returns how the user allows several writers: a stack's service has its settings from a file."""
    if STACK_LABEL in spec.labels:
        return '"x-swarmlet: {single_writer: false}" for the service in its Compose file'
    return "--single-writer=false"


def _choice(spec: pb.ServiceSpec) -> str:
    return f"If that is intended, say so with {several_writers_setting(spec)}. Set to true, it refuses this"


def _concurrency(mode: pb.ServiceMode) -> str:
    """The setting that lets several tasks run on one node, in words; empty if there is none."""
    replicated = mode.replicated
    job = mode.replicated_job
    if _has_concurrent_runs(mode):
        return "concurrent runs"
    if replicated.autoscale.max > 1:
        return f"autoscaling to {replicated.autoscale.max} replicas"
    if replicated.replicas > 1:
        return f"{replicated.replicas} replicas"
    tasks = min(job.max_concurrent, job.total_completions or job.max_concurrent)
    return f"{tasks} concurrent tasks" if tasks > 1 else ""


def _has_concurrent_runs(mode: pb.ServiceMode) -> bool:
    schedules = (mode.replicated_job.schedule, mode.global_job.schedule)
    return any(schedule.concurrency == pb.SCHEDULE_CONCURRENCY_ALLOW for schedule in schedules)
