"""The history checker accepts exactly the linearizable histories of a register."""

import random

import pytest

from tests.torture.history import History, Kind, Operation, Outcome


class Story:
    """Writes a history by hand."""

    def __init__(self) -> None:
        self.history = History(now=lambda: 0.0)

    def asked(self, kind: Kind, value: str = "", base: str = "") -> Operation:
        return self.history.begin("client", "r", kind, value=value, base=base)

    def told(self, operation: Operation, outcome: Outcome = "done") -> None:
        self.history.end(operation, outcome)

    def at_once(self, kind: Kind, value: str = "", base: str = "", outcome: Outcome = "done") -> None:
        self.told(self.asked(kind, value, base), outcome)

    @property
    def is_believed(self) -> bool:
        return not list(self.history.violations())


def test_a_consistent_sequential_history_is_linearizable() -> None:
    story = Story()

    story.at_once("read", "")
    story.at_once("create", "a")
    story.at_once("create", "x", outcome="exists")
    story.at_once("change", "b", base="a")
    story.at_once("change", "y", base="a", outcome="conflict")
    story.at_once("read", "b")
    story.at_once("delete", base="a")
    story.at_once("change", "z", base="b", outcome="gone")
    story.at_once("read", "")

    assert story.is_believed


def test_a_lost_write_is_not_linearizable() -> None:
    story = Story()

    story.at_once("create", "a")
    story.at_once("change", "b", base="a")
    story.at_once("read", "a")

    assert not story.is_believed


def test_a_lost_creation_is_not_linearizable() -> None:
    story = Story()

    story.at_once("create", "a")
    story.at_once("read", "")

    assert not story.is_believed


def test_two_changes_of_one_version_are_not_linearizable() -> None:
    story = Story()

    story.at_once("create", "a")
    story.at_once("change", "b", base="a")
    story.at_once("change", "c", base="a")

    assert not story.is_believed


def test_a_read_during_a_write_may_see_the_old_or_new_value() -> None:
    for seen in ("a", "b"):
        story = Story()
        story.at_once("create", "a")
        write = story.asked("change", "b", base="a")

        story.at_once("read", seen)
        story.told(write)

        assert story.is_believed


def test_a_read_may_not_see_an_older_value_than_an_earlier_read() -> None:
    story = Story()
    story.at_once("create", "a")
    write = story.asked("change", "b", base="a")

    story.at_once("read", "b")
    story.at_once("read", "a")
    story.told(write)

    assert not story.is_believed


def test_a_write_of_unknown_outcome_may_take_effect_late_or_never_but_not_be_undone() -> None:
    late, never, undone = Story(), Story(), Story()
    for story in (late, never, undone):
        story.at_once("create", "a")
        story.asked("change", "b", base="a")
        story.at_once("read", "a")

    late.at_once("read", "b")
    never.at_once("change", "c", base="a")
    undone.at_once("read", "b")
    undone.at_once("read", "a")

    assert late.is_believed
    assert never.is_believed
    assert not undone.is_believed


def test_reading_the_value_of_a_refused_write_is_not_linearizable() -> None:
    story = Story()

    story.at_once("create", "a")
    story.at_once("change", "b", base="a", outcome="gone")
    story.at_once("read", "b")

    assert not story.is_believed


def test_an_acknowledged_write_is_reported_lost_if_the_stored_index_is_lower() -> None:
    story = Story()
    write = story.asked("create", "a")
    write.index = 7
    story.told(write)

    assert list(story.history.lost({"r": 0})) == [write]
    assert list(story.history.lost({"r": 6})) == [write]
    assert list(story.history.lost({"r": 7})) == []
    assert list(story.history.lost({})) == []


@pytest.mark.parametrize("seed", range(20))
def test_every_history_of_a_real_register_is_linearizable_until_a_read_is_changed(seed: int) -> None:
    rng = random.Random(seed)
    story, value, serial = Story(), "", 0
    open_operations: list[Operation] = []
    for _ in range(200):
        if open_operations and rng.random() < 0.5:
            operation = open_operations.pop(rng.randrange(len(open_operations)))
            if operation.kind == "read" or rng.random() < 0.8:
                story.told(operation, operation.outcome)
            else:
                operation.outcome = "unknown"
            continue
        serial += 1
        if rng.random() < 0.4 or len(open_operations) > 5:
            operation = story.asked("read", value)
            operation.outcome = "done"
        elif not value:
            operation = story.asked("create", f"v{serial}")
            operation.outcome, value = "done", operation.value
        elif rng.random() < 0.8:
            operation = story.asked("change", f"v{serial}", base=value)
            operation.outcome, value = "done", operation.value
        else:
            operation = story.asked("delete", base=value)
            operation.outcome, value = "done", ""
        # It happened at once; when its client is told is another matter.
        open_operations.append(operation)
    for operation in open_operations:
        story.told(operation, operation.outcome)
    story.at_once("read", value)

    assert story.is_believed

    story.at_once("read", "never written")

    assert not story.is_believed
