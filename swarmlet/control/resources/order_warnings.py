"""Warnings about an update order that the swarm will not follow, or with which no update can end."""

from __future__ import annotations

from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.placement.overlap import Act, why_never_overlaps, why_no_overlap
from swarmlet.rules.data.writers import rollout_configs, several_writers_setting, why_one_writer
from swarmlet.rules.services.budget import allows_no_stop
from swarmlet.store.tables import Tables


def order_warnings(view: Tables, spec: pb.ServiceSpec, before: pb.ServiceSpec | None) -> list[str]:
    """Returns the warnings about the spec's update order, except those that `before` had too."""
    known = set() if before is None else set(_warnings(view, before))
    return [warning for warning in _warnings(view, spec) if warning not in known]


def _warnings(view: Tables, spec: pb.ServiceSpec) -> Iterator[str]:
    """Yields a warning if start-first will be ignored, or the disruption budget blocks all updates."""
    starts_first = any(
        config.order == pb.UPDATE_ORDER_START_FIRST for config in rollout_configs(spec).values()
    )
    one_writer = why_one_writer(spec)
    if starts_first and one_writer and not spec.task_template.placement.single_writer:
        yield (
            f"despite start-first, a task of service {spec.name} stops before its successor starts: "
            f"{one_writer}. If two may write there at once, say so with {several_writers_setting(spec)}"
        )
    if allows_no_stop(spec):
        task = pb.Task(spec=spec.task_template)
        obstacle = why_never_overlaps(view, spec, task)
        if reason := obstacle or why_no_overlap(view, spec, task, Act.UPDATE):
            other = "" if obstacle else ", or use --update-order start-first"
            yield (
                f"with --max-unavailable 0, no update can replace a running task of service {spec.name}: "
                f"{reason}. Allow 1{other}"
            )
