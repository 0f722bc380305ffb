"""The linearizability checker accepts valid histories and rejects invalid ones."""

from tests.sim.harness.checks.registers import Response, Use, is_linearizable


def use(act: str, began: float, ended: float, response: Response = Response.DONE, **more: object) -> Use:
    made = Use(act, began, **more)  # type: ignore[arg-type]
    made.end(ended, response)
    return made


A, B, C = ("a", "a"), ("a", "b"), ("a", "c")


def test_a_stale_read_is_not_linearizable() -> None:
    writes = [use("create", 0, 1, value="a"), use("update", 2, 3, expects=A, value="b")]

    assert is_linearizable([*writes, use("read", 2.5, 4, saw=A)])
    assert not is_linearizable([*writes, use("read", 3.5, 4, saw=A)])


def test_two_successful_updates_of_one_version_are_not_linearizable() -> None:
    uses = [
        use("create", 0, 1, value="a"),
        use("update", 2, 5, expects=A, value="b"),
        use("update", 2, 5, expects=A, value="c"),
    ]

    assert not is_linearizable(uses)
    uses[2].end(5, Response.REFUSED)
    assert is_linearizable(uses)


def test_a_refused_update_of_the_current_version_is_not_linearizable() -> None:
    created = use("create", 0, 1, value="a")

    assert not is_linearizable([created, use("update", 2, 3, Response.REFUSED, expects=A, value="b")])


def test_a_write_of_unknown_outcome_may_take_effect_late_or_never() -> None:
    uses = [use("create", 0, 1, value="a"), use("update", 2, 3, Response.UNKNOWN, expects=A, value="b")]

    assert is_linearizable([*uses, use("read", 4, 5, saw=A), use("read", 6, 7, saw=B)])
    assert is_linearizable([*uses, use("update", 6, 7, expects=A, value="c"), use("read", 8, 9, saw=C)])
    assert not is_linearizable([*uses, use("read", 4, 5, saw=B), use("read", 6, 7, saw=A)])


def test_a_read_of_a_removed_value_is_not_linearizable() -> None:
    uses = [use("create", 0, 1, value="a"), use("remove", 2, 3, expects=A), use("read", 4, 5, saw=None)]

    assert is_linearizable(uses)
    assert not is_linearizable([*uses, use("read", 6, 7, saw=A)])
