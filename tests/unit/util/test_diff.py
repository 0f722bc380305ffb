"""The difference between two files that the editor of a stack shows."""

import difflib
import random

import pytest

from swarmlet.util.diff import difference

LINES = [f"line {number}" for number in range(20)]


@pytest.mark.parametrize(
    "after", [LINES, [], ["first", *LINES], LINES[:-1], [*LINES[:3], "new", *LINES[4:15], *LINES[16:]]]
)
def test_the_output_equals_a_unified_diff(after):
    expected = [*difflib.unified_diff(LINES, after, n=2, lineterm="")][2:]

    assert difference("\n".join(LINES), "\n".join(after)) == expected


def test_a_few_changes_are_found_among_lines_that_repeat():
    """difflib alone takes minutes for this."""
    before = [f"#{number % 120}" for number in range(100_000)]
    after = [*before]
    for number in range(20):
        after.insert(1000 + number * 4900, f"new {number}")

    lines = difference("\n".join(before), "\n".join(after))

    assert [line for line in lines if line[0] in "+-"] == [f"+new {number}" for number in range(20)]


@pytest.mark.integration
def test_texts_too_costly_to_compare_still_get_a_correct_diff():
    chance = random.Random(1)
    before, after = ([f"#{chance.randrange(150)}" for _ in range(100_000)] for _ in range(2))

    _, *lines = difference("\n".join(before), "\n".join(after))

    assert [[line[1:] for line in lines if line[0] != sign] for sign in "+-"] == [before, after]
