"""The processes of a lab of virtual machines, on a computer that has no /proc."""

import os
import signal

import psutil
import pytest

from swarmlet.lab import cluster, layout, pidfiles, processes


@pytest.fixture
def lab(tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "HAS_PROC", False)
    (tmp_path / layout.VMS).mkdir()
    yield tmp_path
    monkeypatch.undo()
    cluster.end_processes(tmp_path)


def start(lab):
    return pidfiles.spawn(lab, lab / "manager1", ["sleep", "600"], log=lab / "log")


def test_a_process_is_found_though_no_environment_can_be_read(lab, monkeypatch):
    monkeypatch.setattr(psutil.Process, "environ", lambda _: {})
    pidfiles.directory(lab).mkdir()

    process = start(lab)

    assert pidfiles.find(lab, lab / "manager1") == pidfiles.find_all(lab) == {process.pid}
    process.kill()
    process.wait()
    assert pidfiles.find_all(lab) == frozenset()


def test_a_pid_file_from_before_a_reboot_does_not_match_a_process_that_reuses_the_pid(lab):
    pidfiles.directory(lab).mkdir()
    (pidfiles.directory(lab) / "manager1.pid").write_text(f"{os.getpid()}\n")

    assert pidfiles.find_all(lab) == frozenset()
    assert {start(lab).pid} == pidfiles.find_all(lab)


def test_a_lab_without_pid_files_is_removed_although_other_processes_cannot_be_read(lab, monkeypatch):
    process = start(lab)
    pid, environ = process.pid, psutil.Process.environ

    def only_of_the_lab(each):
        if each.pid != pid:
            raise SystemError
        return environ(each)

    monkeypatch.setattr(psutil.Process, "environ", only_of_the_lab)
    while not pidfiles.find(lab, lab / "manager1"):
        pass

    cluster.down(lab)

    assert process.wait() == -signal.SIGKILL
