"""The sources of released versions, from the history of this checkout."""

import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from swarmlet.lab.cluster import Lab
from swarmlet.lab.hostinit import Plan
from swarmlet.util import syscalls

ROOT = Path(__file__).parents[2]
LAST_RELEASE = "13a8ae99"
"""The commit of 0.12. A test that needs one particular release names that itself."""
UPGRADE_PATH = ("ccddd9da", LAST_RELEASE)
"""The releases from 0.11 on, which an older swarm with several managers has to run in turn."""
_PROVIDE_SYSCALLS = """
import signal

if not hasattr(os, "memfd_create"):
    os.MFD_CLOEXEC, os.memfd_create = _MFD_CLOEXEC, lambda name, flags=0: memfd_create(name)
if not hasattr(os, "pidfd_open"):
    os.pidfd_open, signal.pidfd_send_signal = lambda pid, flags=0: pidfd_open(pid), pidfd_send_signal
"""


def archive(commit: str, *paths: str) -> bytes:
    """Returns a tar archive of these paths, or of everything.

    If the checkout lacks the commit, as a shallow clone does, the test is skipped. In CI it fails.
    """
    # Also where the checkout belongs to another user.
    git = ["git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT)]
    made = subprocess.run([*git, "archive", commit, *paths], capture_output=True, check=False)
    if made.returncode != 0:
        end = pytest.fail if os.environ.get("CHECK_SUITES") else pytest.skip
        end(f"this checkout does not have commit {commit}: {made.stderr.decode().strip()}")
    return made.stdout


def extract(commit: str, directory: Path, *paths: str) -> None:
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", directory], input=archive(commit, *paths), check=True)
    # Early releases expect these calls in every build of Python.
    (directory / "sitecustomize.py").write_text(Path(syscalls.__file__).read_text() + _PROVIDE_SYSCALLS)


def run_client(source: Path, host: str, *words: str, stdin: str = "") -> str:
    """Runs a command of the extracted `source` against a daemon, and returns its output."""
    command = [sys.executable, "-m", "swarmlet", "-H", host, *words]
    environment = {**os.environ, "PYTHONPATH": str(source)}
    done = subprocess.run(
        command, input=stdin, text=True, env=environment, cwd=source, capture_output=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def restart_daemon(lab, name: str, source: Path | None) -> None:
    """Restarts the daemon of a lab's host with the extracted `source`; None is this checkout."""
    directory = Lab.load(lab.directory).layout.node(name).directory
    plan = Plan.load(directory)
    services = []
    for service in plan.services:
        command = [word for word in service.command if not word.startswith("PYTHONPATH=")]
        if source is not None and "daemon" in command:
            command = ["env", f"PYTHONPATH={source}", *command]
        services.append(replace(service, command=command))
    replace(plan, services=services).save(directory)
    lab.kill_daemon(name, signal.SIGTERM)
    lab.lab("start", name)
