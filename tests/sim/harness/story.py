"""The decorator that makes a test of a story: a coroutine that acts in a simulated swarm."""

import functools
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from swarmlet.manager.dispatcher import liveness
from tests.sim.harness.scenario import cluster
from tests.sim.harness.world.clock import run_virtually

type Setting = Callable[..., AbstractAsyncContextManager[Any]]
"""Makes the swarm, yields the story's argument, and makes the final checks.

It is called with the test's name, a temporary directory, and options.
"""
type Story = Callable[[Any], Awaitable[None]]


def story(
    setting: Setting = cluster, *cases: Mapping[str, Any], **options: Any
) -> Callable[[Story], Callable[..., None]]:
    """Makes a test of a coroutine, which runs in virtual time with the value that `setting` yields.

    `options` are passed to the setting. Each of `cases` adds further options, and becomes a test of its own.
    """

    def decorate(body: Story) -> Callable[..., None]:
        async def play(directory: Path, case: Mapping[str, Any]) -> None:
            async with setting(body.__name__, directory, **options, **case) as subject:
                await body(subject)

        @pytest.mark.parametrize("case", cases, ids=_case_id)
        @_named_after(body)
        def test_each(tmp_path: Path, case: Mapping[str, Any]) -> None:
            run_story(lambda: play(tmp_path, case))

        @_named_after(body)
        def test_once(tmp_path: Path) -> None:
            run_story(lambda: play(tmp_path, {}))

        return test_each if cases else test_once

    return decorate


def run_story[R](main: Callable[[], Coroutine[Any, Any, R]]) -> R:
    """Runs `main` in virtual time, in which the leader looks less often whether it has stood still.

    Those polls were a quarter of all events. Random schedules, which freeze leaders at any moment, keep them.
    """
    with mock.patch.object(liveness, "POLL_SECONDS", 0.5):
        return run_virtually(main)


def _named_after(body: Story) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Gives a test the story's name and marks, without its parameter, which is no fixture."""

    def decorate(test: Callable[..., None]) -> Callable[..., None]:
        functools.update_wrapper(test, body)
        del test.__wrapped__  # type: ignore[attr-defined]
        return test

    return decorate


def _case_id(case: Mapping[str, Any]) -> str:
    return "-".join(map(str, case.values()))
