"""What clients asked of registers and were told, and whether one register could have answered so.

A register is a service under a fixed name with a label that holds a value; every value
is written once, so a value names the write that made it. A register is created, changed
by version, deleted by id and read; each of these must seem to have happened at one
moment between question and answer. `violation` searches for an order that explains
everything a register's clients were told; a write of unknown outcome may have happened
at any time after it was asked, or never.
"""

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Literal

type Kind = Literal["read", "create", "change", "delete"]
type Outcome = Literal["unknown", "done", "exists", "gone", "conflict"]


@dataclass
class Operation:
    client: str
    register: str
    kind: Kind
    began: int
    """Place among all questions and answers of the run; also `ended`."""
    value: str = ""
    """Written, or read: empty for a register that was not there."""
    base: str = ""
    """The value that a change replaces, or one of the incarnation that is to be deleted."""
    ended: int | None = None
    outcome: Outcome = "unknown"
    index: int = 0
    """The raft index that the answer named."""
    via: str = ""
    """The manager that was asked last."""
    seconds: tuple[float, float] = (0.0, 0.0)
    """When it was asked and answered, since the beginning of the run; for people."""

    def __str__(self) -> str:
        what = (
            f"{self.kind} {self.register} {self.base + ' -> ' if self.base else ''}{self.value or 'nothing'}"
        )
        began, ended = self.seconds
        answered = f"{ended:.3f}" if self.ended is not None else "never"
        index = f" at {self.index}" if self.index else ""
        return (
            f"{self.client}: {what}, {self.outcome}{index}, via {self.via}, asked {began:.3f} told {answered}"
        )


@dataclass
class History:
    now: Callable[[], float]
    """Seconds since the beginning of the run."""
    operations: list[Operation] = field(default_factory=list)
    _ticks: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    def begin(self, client: str, register: str, kind: Kind, *, value: str = "", base: str = "") -> Operation:
        operation = Operation(client, register, kind, next(self._ticks), value=value, base=base)
        operation.seconds = (self.now(), 0.0)
        self.operations.append(operation)
        return operation

    def end(self, operation: Operation, outcome: Outcome) -> None:
        operation.outcome = outcome
        operation.ended = next(self._ticks)
        operation.seconds = (operation.seconds[0], self.now())

    def acknowledged(self) -> list[Operation]:
        return [o for o in self.operations if o.kind != "read" and o.outcome == "done"]

    def violations(self) -> Iterator[str]:
        """What no order of the operations explains, one text for each register that has it."""
        by_register: dict[str, list[Operation]] = defaultdict(list)
        for operation in self.operations:
            by_register[operation.register].append(operation)
        for _, operations in sorted(by_register.items()):
            if found := violation(operations):
                yield found

    def lost(self, final: dict[str, int]) -> Iterator[Operation]:
        """The last acknowledged write of each register that `final` does not have any more.

        `final` is the version of each register that could be read, 0 of one that is not
        there. Weaker than `violations`, and told by the indexes that the cluster itself named.
        """
        last: dict[str, Operation] = {}
        for operation in self.acknowledged():
            if operation.register not in last or last[operation.register].index < operation.index:
                last[operation.register] = operation
        may_be_deleted = {
            o.register for o in self.operations if o.kind == "delete" and o.outcome == "unknown"
        }
        for register, operation in last.items():
            version = final.get(register)
            is_excused = operation.kind == "delete" or (not version and register in may_be_deleted)
            if version is not None and version < operation.index and not is_excused:
                yield operation


type _Configuration = tuple[str, frozenset[int]]
"""A value ("" where there is none), and which of the unanswered operations have happened."""


def violation(operations: Iterable[Operation]) -> str:
    """Why no order explains what the clients of one register were told; empty when one does.

    Just-in-time linearization: at each answer the operation must have happened, after
    any choice of those that are still unanswered.
    """
    known = list(operations)
    incarnations = _incarnations(known)
    seen = {o.value for o in known if o.kind == "read"} | {o.base for o in known}
    meaningful = [o for o in known if _says_something(o, seen)]
    events: list[tuple[int, int, bool]] = []
    for number, operation in enumerate(meaningful):
        events.append((operation.began, number, False))
        if operation.ended is not None and operation.outcome != "unknown":
            events.append((operation.ended, number, True))
    search = _Search(meaningful, incarnations)
    for _, number, is_answer in sorted(events):
        if not is_answer:
            search.open.add(number)
        elif not search.answer(number):
            before = [o for o in meaningful if o.ended and o.ended <= (meaningful[number].ended or 0)][-12:]
            lines = "\n  ".join(map(str, before))
            return f"nothing explains {meaningful[number]}\nwhat was told before:\n  {lines}"
    return ""


class _Search:
    def __init__(self, operations: list[Operation], incarnations: dict[str, str]) -> None:
        self._operations = operations
        self._incarnations = incarnations
        self._configurations: set[_Configuration] = {("", frozenset())}
        self.open: set[int] = set()

    def answer(self, number: int) -> bool:
        """Keeps the configurations in which the operation has happened; False when there is none."""
        kept: set[_Configuration] = set()
        seen: set[_Configuration] = set()
        waiting = [self._with_observations(c) for c in self._configurations]
        while waiting:
            configuration = waiting.pop()
            if configuration in seen:
                continue
            seen.add(configuration)
            value, happened = configuration
            if number in happened:
                kept.add((value, happened - {number}))
                continue
            for other in self.open - happened:
                after = self._after(self._operations[other], value)
                if after is not None:
                    waiting.append(self._with_observations((after, happened | {other})))
        self.open.discard(number)
        self._configurations = kept
        return bool(kept)

    def _with_observations(self, configuration: _Configuration) -> _Configuration:
        """What only looks, and could look now, may as well look now: it forbids nothing."""
        value, happened = configuration
        looks = {n for n in self.open - happened if self._after(self._operations[n], value) == value}
        return (value, happened | looks) if looks else configuration

    def _after(self, operation: Operation, value: str) -> str | None:
        """The value after the operation; None when it could not have had this outcome."""
        is_same_incarnation = bool(value) and self._incarnations.get(value) == self._incarnations.get(
            operation.base
        )
        match operation.kind, operation.outcome:
            case "read", _:
                return value if operation.value == value else None
            case "create", "exists":
                return value if value else None
            case "create", _:
                return operation.value if not value else None
            case _, "gone":
                return None if is_same_incarnation else value
            case "change", _:
                return operation.value if value == operation.base else None
            case "delete", _:
                return "" if is_same_incarnation else None
        raise AssertionError(operation)


def _incarnations(operations: list[Operation]) -> dict[str, str]:
    """The value with which the incarnation of each value was created."""
    base_of = {o.value: o.base for o in operations if o.kind in ("create", "change")}

    def root(value: str) -> str:
        while base_of.get(value):
            value = base_of[value]
        return value

    return {value: root(value) for value in base_of}


def _says_something(operation: Operation, seen: set[str]) -> bool:
    """Not: a read without an answer, and a refusal because of a version that others may have changed.

    Nor a write of unknown outcome whose value nobody saw: if it happened, nothing tells
    it from one that did not, because at the end every register is read.
    """
    if operation.outcome == "conflict" or (operation.kind == "read" and operation.outcome == "unknown"):
        return False
    if operation.outcome == "unknown" and operation.kind in ("create", "change"):
        return operation.value in seen
    return True
