"""The difference between two files that the editor of a stack shows."""

import difflib

import pytest

from swarmlet.dashboard.difference import difference

LINES = [f"line {number}" for number in range(20)]


@pytest.mark.parametrize(
    "after", [LINES, [], ["first", *LINES], LINES[:-1], [*LINES[:3], "new", *LINES[4:15], *LINES[16:]]]
)
def test_it_is_what_diff_prints(after):
    expected = [*difflib.unified_diff(LINES, after, n=2, lineterm="")][2:]

    assert difference("\n".join(LINES), "\n".join(after)) == expected


def test_lines_that_repeat_without_end_get_a_true_difference_too():
    """difflib alone takes minutes for this."""
    before = [f"#{number % 120}" for number in range(100_000)]
    after = [*before]
    for number in range(20):
        after.insert(1000 + number * 4900, f"new {number}")

    _, *lines = difference("\n".join(before), "\n".join(after))

    old, new = ([line[1:] for line in lines if line[0] != sign] for sign in "+-")
    assert [*before[:998], *old, *before[998 + len(old) :]] == before
    assert [*before[:998], *new, *before[998 + len(old) :]] == after
