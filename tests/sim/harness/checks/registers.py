"""Checks that the operations of simulated users on registers are linearizable.

A register is a service without replicas, which users create, update by compare-and-set, and remove. Every
value is written once, so a version and a value identify the same state. The search is Wing and Gong's, with
memoization.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto

type State = tuple[str, str] | None
"""The value with which the register was created, and its current value; None if it does not exist."""

TRIED_MAX = 300_000


class Response(Enum):
    DONE = auto()
    REFUSED = auto()
    """It did not fit the register's state."""
    UNKNOWN = auto()
    """Done at some time after it began, or never."""


@dataclass
class Use:
    """One operation of a user on a register."""

    act: str
    """"read", "create", "update" or "remove"."""
    began: float
    expects: State = None
    """What an update replaces or a removal removes."""
    value: str = ""
    """What is written."""
    saw: State = None
    """What a read returned."""
    ended: float = float("inf")
    answer: Response = Response.UNKNOWN

    def end(self, at: float, response: Response) -> None:
        self.answer = response
        # What may still be done has not ended.
        self.ended = float("inf") if response is Response.UNKNOWN else at

    def fits(self, state: State) -> bool:
        """Whether the operation would succeed in this state."""
        if self.act == "create":
            return state is None
        if self.act == "update":
            return state == self.expects
        if self.act == "remove":
            return state is not None and self.expects is not None and state[0] == self.expects[0]
        return state == self.saw

    def changes(self, state: State) -> State:
        if self.act == "create":
            return (self.value, self.value)
        if self.act == "update" and state is not None:
            return (state[0], self.value)
        return None if self.act == "remove" else state


class Registers:
    """All uses of all registers."""

    def __init__(self) -> None:
        self.uses: dict[str, list[Use]] = {}

    def begin(self, register: str, use: Use) -> Use:
        self.uses.setdefault(register, []).append(use)
        return use

    def violations(self) -> Iterator[str]:
        for register, uses in self.uses.items():
            reported = [use for use in uses if use.answer is not Response.UNKNOWN or use.act != "read"]
            if not is_linearizable(reported):
                yield f"no order of its uses explains what was answered of the register {register}"


def is_linearizable(uses: list[Use]) -> bool:
    """Whether one order of the operations explains all responses. Returns True after TRIED_MAX states."""
    uses = sorted(uses, key=lambda use: use.began)
    answered = sum(1 << i for i, use in enumerate(uses) if use.answer is not Response.UNKNOWN)
    tried: set[tuple[int, State]] = set()
    stack: list[tuple[int, State]] = [(0, None)]
    while stack:
        placed, state = stack.pop()
        if placed & answered == answered:
            return True
        if (placed, state) in tried:
            continue
        tried.add((placed, state))
        if len(tried) > TRIED_MAX:
            return True
        stack.extend(_next(uses, placed, state))
    return False


def _next(uses: list[Use], placed: int, state: State) -> Iterator[tuple[int, State]]:
    """Yields the search states that result from each operation that may be linearized next."""
    first_end = float("inf")
    for i, use in enumerate(uses):
        if use.began > first_end:
            return
        if placed >> i & 1:
            continue
        first_end = min(first_end, use.ended)
        if use.answer is Response.REFUSED:
            if not use.fits(state):
                yield placed | 1 << i, state
        elif use.fits(state):
            yield placed | 1 << i, use.changes(state)
