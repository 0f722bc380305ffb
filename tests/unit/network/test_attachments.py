"""The record of attached containers on disk."""

import asyncio
import threading
from collections.abc import Iterable
from pathlib import Path

import pytest

from swarmlet.network import attachments
from swarmlet.network.attachments import Attachments, Endpoint
from swarmlet.util.files import replace_file

LONG_SECONDS = 0.2


async def test_a_cancelled_change_is_not_applied_after_the_next_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writing, next_one = threading.Event(), threading.Event()
    overtaken: list[bool] = []

    def write(path: Path, parts: Iterable[bytes]) -> None:
        if writing.is_set():
            next_one.set()
        else:
            writing.set()
            overtaken.append(next_one.wait(LONG_SECONDS))
        replace_file(path, parts)

    monkeypatch.setattr(attachments, "replace_file", write)
    known = Attachments(tmp_path / "attachments.json")
    given_up = asyncio.create_task(known.put(Endpoint("e1", "n1", "10.0.1.8/24")))
    await asyncio.to_thread(writing.wait)
    given_up.cancel()

    await known.put(Endpoint("e2", "n1", "10.0.1.9/24"))

    assert overtaken == [False]
    successor = Attachments(tmp_path / "attachments.json")
    successor.load()
    assert [joined.endpoint for joined in successor.all()] == ["e1", "e2"]
