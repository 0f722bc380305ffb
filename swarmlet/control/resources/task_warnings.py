"""Warnings about settings that are accepted, but will not reach a service's tasks as the user expects."""

from __future__ import annotations

from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.api.features import STOP_SETTINGS_LEVEL
from swarmlet.api.taskstate import is_occupying
from swarmlet.control.validation.unrunnable import unrunnable_warnings
from swarmlet.rules.stop_settings import stop_warnings
from swarmlet.store.tables import Tables


def task_warnings(view: Tables, spec: pb.ServiceSpec, before: pb.ServiceSpec | None) -> Iterator[str]:
    """`before` is the spec that an update replaces."""
    yield from unrunnable_warnings(view, spec)
    service = view.services.by_name(spec.name)
    if before is None or service is None:
        return
    if node_ids := {task.node_id for task in view.tasks.find("service", service.id) if is_occupying(task)}:
        nodes = (node.description for node in filter(None, map(view.nodes.get, node_ids)))
        older = (node.hostname for node in nodes if node.feature_level < STOP_SETTINGS_LEVEL)
        old, new = (each.task_template.container_spec for each in (before, spec))
        yield from (f"service {spec.name}: {text}" for text in stop_warnings(old, new, older))
