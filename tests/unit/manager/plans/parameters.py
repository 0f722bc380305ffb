"""Ways to parametrize a test."""

from __future__ import annotations

import pytest


def cases(names, table):
    """Parametrizes a test with rows by their ids."""
    return pytest.mark.parametrize(names, table.values(), ids=table)


in_both_orders = pytest.mark.parametrize(("here", "there"), [("n1", "n2"), ("n2", "n1")])
