"""Fixtures for process runtimes, a fake tmpfs, and fake kernel files."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from swarmlet.runtime import kernel_memory, task_files
from swarmlet.runtime.process.runtime import ProcessRuntime
from tests.unit.runtime.kernel_files import KernelFiles
from tests.unit.runtime.processes import Daemon


@pytest.fixture
async def daemon(tmp_path: Path) -> AsyncIterator[Daemon]:
    """Yields a factory of runtimes on one directory, to simulate restarts. Kills all tasks at the end."""
    runtimes: list[ProcessRuntime] = []

    def start_daemon() -> ProcessRuntime:
        runtime = ProcessRuntime(
            tmp_path / "state", owner=f"test-{tmp_path}", hostname="host1", environment={"MARK": "lab"}
        )
        runtimes.append(runtime)
        return runtime

    yield start_daemon
    last = start_daemon()
    for task_id in await last.leftovers():
        await last.forget(task_id)
    for runtime in runtimes:
        await runtime.close()


@pytest.fixture
def memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Returns a directory that acts as the only tmpfs for secrets and configs."""
    monkeypatch.setattr(task_files, "memory_directories", lambda: [tmp_path])
    monkeypatch.setattr(task_files, "is_in_memory", lambda path: True)
    return tmp_path


@pytest.fixture
def kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> KernelFiles:
    monkeypatch.setattr(kernel_memory, "PROC", tmp_path / "proc")
    monkeypatch.setattr(kernel_memory, "CGROUPS", tmp_path / "cgroup")
    files = KernelFiles(tmp_path)
    files.write({"proc/self/cgroup": "0::/system/daemon", "cgroup/system/memory.max": "max"})
    return files
