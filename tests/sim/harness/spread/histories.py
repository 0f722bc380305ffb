"""Applies the model of the spread to each act of a service's history."""

import math
from collections.abc import Iterator

from tests.sim.harness.histories.exemptions import Exempt
from tests.sim.harness.histories.records import Record
from tests.sim.harness.spread.model import Layout, judge_spread


def replicas_are_spread(record: Record) -> Iterator[tuple[bool, str]]:
    """A service that has all its replicas before and after an act is as even as the model demands."""
    for key, new in record.after.services.items():
        old, settings = record.before.services.get(key), new.settings
        states = [new] if old is None else [old, new]
        if settings.is_job or settings.is_global or not new.is_settled:
            continue
        if record.exempts(Exempt.SHARED_VOLUME, settings.has("uploads")):
            continue
        if not all(len(state.serving) == state.settings.replicas for state in states):
            continue
        is_scaled_down = old and settings.replicas < old.settings.replicas
        if record.exempts(Exempt.HIGHEST_SLOTS, is_scaled_down and settings.has("slot_in_hostname")):
            continue
        layout = Layout(dict.fromkeys(record.after.eligible(settings), math.inf))
        yield from judge_spread(layout, old.serving if old else [], new.serving)
