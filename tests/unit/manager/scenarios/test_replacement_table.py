"""Every cause of a replacement, with every order, budget and fate of the successor, comes to its end."""

import random

import pytest

from tests.unit.manager.replacement_table import CAUSES, FATES, MOMENTS, SETTINGS, Cell, violations

ALONE = [Cell(cause, *setting, fate) for cause in CAUSES for setting in SETTINGS for fate in FATES]
PAIRS = [Cell(*cell[:4], cause, moment) for cell in ALONE for cause in CAUSES for moment in MOMENTS]
ROLLBACK_IN_A_DRAIN = [
    cell
    for cell in PAIRS
    if (cell.cause, cell.second_cause, cell.budget) == ("update that rolls back", "drain", 0)
]


def broken_cells(cells):
    return {str(cell): broken for cell in cells if (broken := violations(cell))}


@pytest.mark.integration
@pytest.mark.parametrize("cause", CAUSES)
def test_a_replacement_ends_within_its_bounds(cause):
    assert broken_cells(cell for cell in ALONE if cell.cause == cause) == {}


@pytest.mark.integration
@pytest.mark.parametrize(
    "cells", [ROLLBACK_IN_A_DRAIN, random.Random(0).sample(PAIRS, 100)], ids=["drain", "sample"]
)
def test_two_replacements_that_meet_end_within_their_bounds(cells):
    assert broken_cells(cells) == {}


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("cause", CAUSES)
def test_all_pairs_of_replacements_end_within_their_bounds(cause):
    assert broken_cells(cell for cell in PAIRS if cell.cause == cause) == {}
