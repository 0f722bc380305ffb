"""A daemon works on a Python that lacks optional system calls, as conda's does."""

import os
import subprocess
import sys

import pytest

from swarmlet.util import syscalls

WITHOUT_OPTIONAL_CALLS = """
import os, signal, subprocess
for module in (os, signal):
    for name in dir(module):
        if name.startswith(("pidfd_", "memfd_", "MFD_")):
            delattr(module, name)
import asyncio
from swarmlet.install.checks import check_kernel
from swarmlet.runtime import procfs

check_kernel()
with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
    record = procfs.read_record(child.pid)
    assert procfs.send_signal(record, signal.SIGTERM)
    asyncio.run(procfs.has_ended(record))
assert child.returncode == -signal.SIGTERM
assert not procfs.send_signal(record, signal.SIGTERM)
"""


@pytest.mark.integration
def test_processes_are_signalled_and_awaited_without_pythons_wrappers():
    subprocess.run([sys.executable, "-c", WITHOUT_OPTIONAL_CALLS], check=True, timeout=60)


def test_a_memfd_is_not_inheritable():
    with os.fdopen(syscalls.memfd_create("key"), "wb") as file:
        assert not os.get_inheritable(file.fileno())


def test_a_failed_call_raises_its_error():
    with pytest.raises(OSError, match="Bad file descriptor"):
        syscalls.pidfd_send_signal(-1, 0)
