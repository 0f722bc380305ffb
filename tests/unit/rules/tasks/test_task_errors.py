"""How the reasons of many failed tasks are listed."""

import pytest

from swarmlet.rules.tasks.task_errors import REASONS_MAX, format_failures


@pytest.mark.parametrize(("more", "last_line"), [(1, "and 1 other reason"), (2, "and 2 other reasons")])
def test_reasons_beyond_the_limit_are_summarized_as_a_count(more, last_line):
    troubles = {f"exit {code}": [f"web.{code}"] for code in range(REASONS_MAX + more)}

    assert format_failures(troubles).splitlines()[REASONS_MAX:] == [last_line]
