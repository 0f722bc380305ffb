import random
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.api.ids import ID_LENGTH, id_from, new_id, to_base36


def is_id(text: str) -> bool:
    return re.fullmatch("[0-9a-z]{25}", text) is not None


@given(st.integers(0, 2**64))
def test_new_ids_match_the_id_format(seed: int) -> None:
    assert is_id(new_id(random.Random(seed)))


def test_ids_are_determined_by_the_generator_and_are_distinct() -> None:
    first, second = random.Random(1), random.Random(1)

    ids = [new_id(first) for _ in range(100)]

    assert ids == [new_id(second) for _ in range(100)]
    assert len(set(ids)) == 100


@pytest.mark.integration
@given(st.lists(st.text()), st.lists(st.text()))
def test_ids_from_parts_are_the_same_only_for_the_same_parts(one: list[str], other: list[str]) -> None:
    assert is_id(id_from(*one))
    assert (id_from(*one) == id_from(*other)) == (one == other)


def test_the_same_text_split_into_different_parts_gives_different_ids() -> None:
    assert (
        len(
            {
                id_from("ab", "c"),
                id_from("a", "bc"),
                id_from("abc"),
                id_from("a\0b", "c"),
                id_from("a", "b\0c"),
            }
        )
        == 5
    )


@given(st.integers(0, 36**10 - 1))
def test_base_36_encoding_round_trips(number: int) -> None:
    assert int(to_base36(number, 10), 36) == number
    assert len(to_base36(number, 10)) == 10


@pytest.mark.parametrize("number", [36**3, -1])
def test_numbers_too_large_for_the_encoding_are_refused(number: int) -> None:
    with pytest.raises(AssertionError):
        to_base36(number, 3)


def test_an_id_is_as_long_as_dockers() -> None:
    assert len("9mnpnzenvg8p8tdbtq4wvbkcz") == ID_LENGTH
