"""A path of the node gets imported data, and loses none of its own."""

import tempfile
from pathlib import Path

import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.runtime import archives
from swarmlet.runtime.docker.volumes import node_paths
from tests.unit.compose.up.temporary_projects import write


@pytest.fixture(autouse=True)
def source(tmp_path, monkeypatch):
    async def skip(_):
        """A whole file system can take seconds."""

    monkeypatch.setattr(archives, "sync", skip)
    monkeypatch.setattr(node_paths, "is_data_path", lambda path: path.startswith(str(tmp_path)))
    write(tmp_path, {"volume/rows": "imported"})
    return tmp_path / "volume"


async def test_a_new_path_is_created_and_repeating_that_changes_nothing(source, tmp_path):
    for _ in range(2):
        await node_paths.install(source, tmp_path / "srv/db", "", [])

    assert [str(path.relative_to(tmp_path)) for path in tmp_path.glob("srv/**/*")] == [
        "srv/db",
        "srv/db/rows",
    ]


async def test_existing_files_are_moved_aside_only_on_request_and_if_unused(source, tmp_path):
    write(tmp_path, {"db/rows": "present"})
    path, kept = tmp_path / "db", tmp_path / "kept"

    with pytest.raises(FailedPrecondition, match="has other files"):
        await node_paths.install(source, path, "", [])
    with pytest.raises(FailedPrecondition, match="in use by container"):
        await node_paths.install(source, path, str(kept), [{"Id": "1", "Mounts": [{"Source": str(path)}]}])
    await node_paths.install(source, path, str(kept), [])

    assert ((path / "rows").read_text(), (kept / "rows").read_text()) == ("imported", "present")


async def test_a_path_is_not_replaced_while_a_container_mounts_a_folder_in_it(source, tmp_path):
    write(tmp_path, {"app/uploads/1": "present"})
    running = [{"Id": "1", "Mounts": [{"Source": str(tmp_path / "app/uploads")}]}]

    with pytest.raises(FailedPrecondition, match="in use by container"):
        await node_paths.install(source, tmp_path / "app", str(tmp_path / "kept"), running)


async def test_data_for_a_symlinked_path_is_written_to_the_links_target_disk(source, tmp_path, monkeypatch):
    monkeypatch.setattr(node_paths, "is_data_path", bool)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as disk:
        write(Path(disk), {"db/rows": "present"})
        (tmp_path / "db").symlink_to(f"{disk}/db")

        await node_paths.install(source, tmp_path / "db", str(tmp_path / "kept"), [])

        assert [(tmp_path / name / "rows").read_text() for name in ("db", "kept")] == ["imported", "present"]
