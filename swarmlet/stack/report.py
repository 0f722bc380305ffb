"""A preview as text for people, and as JSON for scripts and the dashboard. Pure."""

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.compose import IMAGE_LABEL
from swarmlet.control.changes.difference import Difference
from swarmlet.rules.commands.losses import describe_loss
from swarmlet.stack.preview import CREATE, REMOVE, RESUME, UPDATE, Preview, PreviewedChange

_SIGNS: Final = {CREATE: "+", UPDATE: "~", RESUME: "~", REMOVE: "-"}
_IMAGE: Final = "TaskTemplate.ContainerSpec.Image"
_SUMMARY: Final = (_IMAGE, "Mode.", "EndpointSpec.Ports", "EndpointSpec.Routes")
"""The settings that are shown for a new object; its file has the rest."""


def as_text(preview: Preview) -> list[str]:
    """Formats the preview as lines, without its warnings."""
    if not preview.changes:
        return ["Nothing would change."]
    lines = []
    for change in preview.changes:
        lines.append(f"{_SIGNS[change.action]} {headline(change)}")
        details = [*_setting_lines(change), *change.lines, describe_tasks(change), *describe_unplaced(change)]
        lines += [f"    {text}" for text in details if text]
    counts = Counter(change.action for change in preview.changes)
    totals = ", ".join(f"{counts[action]} to {action}" for action in _SIGNS if counts[action])
    return [*lines, "", f"Dry run: {totals}. Nothing was changed."]


def as_json(preview: Preview) -> dict[str, Any]:
    return {
        "Changed": bool(preview.changes),
        "Changes": [_change_as_json(change) for change in preview.changes],
        "Warnings": warnings_of(preview),
        "Losses": [
            {"Kind": word_of(pb.LossKind, loss.kind), "Service": loss.service, "Text": describe_loss(loss)}
            for loss in preview.losses
        ],
    }


def warnings_of(preview: Preview) -> list[str]:
    """The losses, and then the other warnings."""
    return [*map(describe_loss, preview.losses), *preview.warnings]


def headline(change: PreviewedChange) -> str:
    after = change.after
    once = f", once {' and '.join(after)} {'is' if len(after) == 1 else 'are'} up" if after else ""
    if change.action == RESUME:
        return f"resume the paused update of service {change.name}{once}"
    return f"{change.action} {change.kind} {change.name}{once}"


def shown_settings(change: PreviewedChange) -> list[Difference]:
    """Returns the settings to display: a summary for a new object, else all but a redundant image label."""
    if change.action == CREATE:
        return [setting for setting in change.settings if setting.path.startswith(_SUMMARY)]
    # A stack's label only repeats the image.
    repeated = f"Labels[{IMAGE_LABEL}]" if any(setting.path == _IMAGE for setting in change.settings) else ""
    return [setting for setting in change.settings if setting.path != repeated]


def describe_tasks(change: PreviewedChange) -> str:
    if change.tasks is None:
        return ""
    counts = _task_counts(change)
    gates = "; pre_start runs first" if change.tasks.pre_start_steps else ""
    gates += f"; the update is held after {change.tasks.held_after}" if change.tasks.held_after else ""
    if not any(counts[word] for word in ("Replaced", "Created", "Removed")):
        return f"Tasks: none replaced{gates}" if counts["Kept"] or gates else ""
    return f"Tasks: {', '.join(f'{n} {word.lower()}' for word, n in counts.items() if n)}{gates}"


def describe_unplaced(change: PreviewedChange) -> Iterator[str]:
    for unplaced in change.unplaced or ():
        tasks = {0: "It", 1: "1 task"}.get(unplaced.tasks, f"{unplaced.tasks} tasks")
        yield f"{tasks} would find no node: {unplaced.reason}"


def _setting_lines(change: PreviewedChange) -> Iterator[str]:
    for setting in shown_settings(change):
        is_new = change.action == CREATE and not setting.is_hidden
        yield f"{setting.path}: {setting.text_of(setting.new)}" if is_new else str(setting)


def _task_counts(change: PreviewedChange) -> dict[str, int]:
    tasks = change.tasks
    assert tasks is not None
    return {
        "Replaced": len(tasks.replaced),
        "Created": len(tasks.created),
        "Removed": len(tasks.removed),
        "Kept": len(tasks.kept),
    }


def _change_as_json(change: PreviewedChange) -> dict[str, Any]:
    document: dict[str, Any] = {
        "Action": change.action,
        "Kind": change.kind,
        "Name": change.name,
        "Settings": [
            {"Path": setting.path, "Old": setting.old, "New": setting.new, "Hidden": setting.is_hidden}
            for setting in change.settings
        ],
    }
    if change.kind == "config":
        document["Diff"] = change.lines
    if change.kind == "service":
        document["After"] = list(change.after)
        document["Tasks"] = _task_counts(change)
        if change.tasks is not None and change.tasks.pre_start_steps:
            document["PreStartSteps"] = change.tasks.pre_start_steps
        if change.tasks is not None and change.tasks.held_after:
            document["HeldAfter"] = change.tasks.held_after
        document["Unplaced"] = (
            None
            if change.unplaced is None
            else [{"Tasks": unplaced.tasks, "Reason": unplaced.reason} for unplaced in change.unplaced]
        )
    return document
