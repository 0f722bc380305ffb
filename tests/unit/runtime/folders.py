"""The fixture of a volume for a project's folder."""

import shutil

import pytest

from swarmlet.runtime import folder_files
from swarmlet.runtime.folder_files import RECORD, Folder
from tests.unit.compose.up.temporary_projects import write


class Volume:
    def __init__(self, directory):
        self.data, self.project = directory / "volume/_data", directory / "project"
        self.data.mkdir(parents=True)
        self.folder = Folder(self.data)

    def lay(self, files, mount_points=(), **more):
        shutil.rmtree(self.project, ignore_errors=True)
        write(self.project, {"./": "", **files})
        self.folder.lay(self.project, mount_points, **more)

    def files(self):
        found = (path for path in self.data.rglob("*") if path.is_file() and path.name != RECORD)
        return {str(path.relative_to(self.data)): path.read_text() for path in found}

    def report(self):
        return self.folder.report("app")


@pytest.fixture
def volume(tmp_path, monkeypatch):
    run = folder_files._run
    # A whole file system can take seconds.
    monkeypatch.setattr(folder_files, "_run", lambda *words: words[0] == "sync" or run(*words))
    return Volume(tmp_path)
