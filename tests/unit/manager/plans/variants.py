"""Copies of an object that differ in a few fields, and the fields that tests often give."""

from copy import deepcopy
from typing import Any

from swarmlet.api import pb
from swarmlet.store.tables import StoredObject
from tests.unit.manager.plans.volumes import volume

OUTDATED: dict[str, Any] = {"spec": {"container_spec": {"image": "image:0"}}}
"""Fields of a task from before an update."""
NEVER_RESTARTED = pb.TaskSpec(restart_policy=pb.RestartPolicy(condition=pb.RESTART_CONDITION_NONE))
WITH_VOLUME = pb.TaskSpec(container_spec={"mounts": [volume("data", "/d")]})


def merged[T: StoredObject](value: T, **fields: Any) -> T:
    """A copy with these fields merged into it."""
    copy = deepcopy(value)
    copy.MergeFrom(type(value)(**fields))
    return copy


def constrained(*constraints: str) -> pb.TaskSpec:
    return pb.TaskSpec(placement=pb.Placement(constraints=constraints))


def held_back(service: pb.Service, stable: pb.TaskSpec | None = None) -> pb.Service:
    """Returns a copy whose update is paused at its canaries. `stable` sets fields of the stable spec."""
    before = merged(pb.Task(spec=stable), **OUTDATED)
    gate = pb.RolloutGate(spec_version=service.spec_version, stage=pb.ROLLOUT_STAGE_CANARY, stable=before)
    last_good = {"spec": {"task_template": before.spec}}
    return merged(service, gate=gate, last_good=last_good, update_status={"state": pb.UPDATE_STATE_PAUSED})
