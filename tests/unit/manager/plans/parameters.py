"""Ways to parametrize a test."""

import pytest


def cases(names, table):
    """Parametrizes a test from a dict that maps each case's id to its arguments."""
    return pytest.mark.parametrize(names, table.values(), ids=table)


in_both_orders = pytest.mark.parametrize(("here", "there"), [("n1", "n2"), ("n2", "n1")])
