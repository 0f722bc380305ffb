"""Raising the daemon's limit on open files."""

import resource

import pytest

from swarmlet.node.process.openfiles import OPEN_FILES, allow_open_files

INFINITE = resource.RLIM_INFINITY


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ((1024, 524288), (OPEN_FILES, 524288)),
        ((1024, 4096), (4096, 4096)),
        ((1024, INFINITE), (OPEN_FILES, INFINITE)),
        ((1048576, 1048576), (1048576, 1048576)),
        ((INFINITE, INFINITE), (INFINITE, INFINITE)),
    ],
)
def test_the_open_file_limit_is_raised_as_needed_and_never_lowered(
    before: tuple[int, int], after: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = before

    def set_limits(_: int, desired: tuple[int, int]) -> None:
        nonlocal limits
        limits = desired

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", set_limits)
    allow_open_files()

    assert limits == after
