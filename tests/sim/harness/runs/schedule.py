"""A schedule: the faults and user requests of one simulation, as a list of steps fixed in advance.

It is generated from a seed, and `shrink` removes steps from it. The small delays of the network, disks and
processors are not steps: they are drawn from the seed during the run.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

USER_ACTIONS = frozenset(
    (
        *("write", "read", "create", "update", "remove", "set_node", "remove_node", "put", "get", "drop"),
        *("deploy", "set_image", "push", "rotate", "promote", "rollback", "scale", "drain"),
        *("move", "release", "claim", "run", "add_writer", "backup", "restore", "restore_volume"),
        *("start", "up_with", "command"),
    )
)
"""The actions that are user requests. All others count as faults."""


@dataclass(frozen=True)
class Step:
    at: float
    """Seconds since the beginning."""
    act: str
    args: dict[str, Any] = field(default_factory=dict)
    """Numbers, words and lists of them, by name. `seconds` is how long a fault lasts."""

    @property
    def is_fault(self) -> bool:
        return self.act not in USER_ACTIONS

    def __str__(self) -> str:
        output = " ".join(f"{name}={value}" for name, value in self.args.items())
        return f"{self.at:7.3f} {self.act} {output}".rstrip()


@dataclass(frozen=True)
class Schedule:
    kind: str
    seed: int
    seconds: float
    """How long faults and requests continue before everything is healed."""
    world: dict[str, Any]
    steps: tuple[Step, ...]

    def with_steps(self, steps: Sequence[Step]) -> Schedule:
        return replace(self, steps=tuple(steps))

    @property
    def faults(self) -> list[Step]:
        return [step for step in self.steps if step.is_fault]

    @property
    def wishes(self) -> list[Step]:
        return [step for step in self.steps if not step.is_fault]

    def to_json(self) -> str:
        return json.dumps(asdict(self), indent=1)

    @classmethod
    def from_json(cls, text: str) -> Schedule:
        """Parses a schedule. Raises ValueError, KeyError or TypeError for invalid input."""
        fields = json.loads(text)
        steps = tuple(Step(**step) for step in fields.pop("steps"))
        return cls(steps=steps, **fields)

    def __str__(self) -> str:
        world = " ".join(f"{name}={value}" for name, value in self.world.items())
        return "\n".join(
            [f"{self.kind} seed {self.seed}, {self.seconds:.3f} s, {world}", *map(str, self.steps)]
        )
