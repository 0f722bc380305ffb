"""Any Compose file gives a stack or an error message, never a crash."""

import copy
import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.api.errors import InvalidArgument
from swarmlet.compose.convert import convert
from swarmlet.compose.project import Source, read

STACKS = [
    yaml.safe_load(path.read_text()) for path in sorted(Path(__file__).parents[1].glob("stacks/*/*.yml"))
]
ODD = st.recursive(
    st.sampled_from(
        [None, True, False, 0, -1, 2**70, 1.5, "", "a", "a:b", "::", "1-0", "$", "-1s", "host", "é", "$BYTES"]
    ),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(st.sampled_from(["a", "name", "source"]), inner, max_size=2)
    ),
    max_leaves=3,
)


def places(value: Any, path: tuple[Any, ...] = ()) -> list[tuple[Any, ...]]:
    inner = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    return [path, *(place for key, item in inner for place in places(item, (*path, key)))]


@pytest.mark.integration
@settings(max_examples=80)
@given(st.data())
def test_a_misplaced_value_causes_no_crash(data: st.DataObject) -> None:
    content = copy.deepcopy(data.draw(st.sampled_from(STACKS)))
    *way, last = data.draw(st.sampled_from([place for place in places(content) if place]))
    target = content
    for key in way:
        target = target[key]
    target[last] = data.draw(ODD)

    try:
        project = read(
            [Source("any.yml", json.dumps(content))],
            {"STAGE": "a", "BYTES": "\udcff"},
            Path("/"),
            lambda _: b"A=1\n",
        )
        convert(project, "shop")
    except InvalidArgument as error:
        assert str(error)
