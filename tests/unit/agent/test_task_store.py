"""The agent's task files, including those that a power loss damaged."""

from pathlib import Path

import pytest
from structlog.testing import capture_logs

from swarmlet.agent.task_store import FileTaskStore
from tests.builders import a_service, a_task


def test_a_stored_task_is_loaded_until_it_is_removed(tmp_path: Path) -> None:
    journal = FileTaskStore(tmp_path)
    kept, removed = a_task(a_service()), a_task(a_service())

    for task in (kept, removed):
        journal.put(task)
    journal.remove(removed.id)

    assert FileTaskStore(tmp_path).load() == [kept]


@pytest.mark.parametrize("content", [b"", b"\xff\xff\xff", a_task(a_service()).SerializeToString()])
def test_a_damaged_task_file_is_skipped_and_logged_once(tmp_path: Path, content: bytes) -> None:
    journal = FileTaskStore(tmp_path)
    kept = a_task(a_service())
    journal.put(kept)
    (tmp_path / "damaged.task").write_bytes(content)

    with capture_logs() as first:
        loaded = journal.load()
    with capture_logs() as second:
        loaded_again = journal.load()

    assert loaded == loaded_again == [kept]
    assert ["damaged" in str(line["path"]) for line in first] == [True]
    assert second == []


def test_a_partly_written_task_file_is_deleted_on_load(tmp_path: Path) -> None:
    (tmp_path / "half.new").write_bytes(b"")

    FileTaskStore(tmp_path).load()

    assert list(tmp_path.iterdir()) == []
