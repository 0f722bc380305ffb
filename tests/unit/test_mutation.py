"""Which statements `tools.mutation` deletes, and that the tests it names exist."""

from pathlib import Path

import pytest

from tools.mutation import deletions
from tools.mutation.parts import PARTS

SOURCE = '''\
LIMIT = 1
async def send(text):
    """Sends."""
    import os
    log.info("sending")
    size: int
    if text == "é": return
    size = len(
        text
    )  # bytes
    await write(text)
    return size
'''


def test_only_statements_that_act_are_deleted_and_each_one_alone():
    mutants = [deletions.without(SOURCE, statement) for statement in deletions.statements(SOURCE)]

    deleted = ["return\n", "size = len(\n        text\n    ) ", "await write(text)\n"]
    assert mutants == [SOURCE.replace(text, f"pass{text[-1]}") for text in deleted]


@pytest.mark.parametrize("part", PARTS.values(), ids=PARTS)
def test_a_part_names_only_what_exists(part):
    root = Path(__file__).parents[2]
    paths = [f"swarmlet/{name}" for name in part.sources] + [
        f"tests/{name}" for name in (*part.tests, *part.root_tests)
    ]

    assert [path for path in paths if not (root / path).exists()] == []
