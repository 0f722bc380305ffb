"""A host's first process with a real service, in no namespace."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from swarmlet.lab.hostinit import Plan, Service

INIT = """
import pathlib, sys
from swarmlet.lab.hostinit import Init
Init(pathlib.Path(sys.argv[1])).run()
"""

SERVICE = """
import ctypes, os, socket, sys, threading, time
own, test = sys.argv[1:]
if os.path.exists(own):
    os.unlink(own)
listener = socket.socket(socket.AF_UNIX)
listener.bind(own)
listener.listen()
listener.accept()
report = socket.socket(socket.AF_UNIX)
report.connect(test)

def linger():
    while open("/proc/self/cmdline").read():
        time.sleep(0.01)
    report.send(b"ending")
    report.recv(1)
    # Its end must come after the signal that the test has just sent.
    time.sleep(0.3)
    os._exit(0)

threading.Thread(target=linger).start()
ctypes.CDLL(None).pthread_exit(None)
"""
"""Ends as a killed daemon does on a busy machine: the main thread first, the others later."""


@pytest.mark.integration
def test_a_service_that_is_still_ending_at_sighup_is_started_again(tmp_path: Path) -> None:
    own, test = str(tmp_path / "service"), str(tmp_path / "test")
    command = [sys.executable, "-c", SERVICE, own, test]
    Plan("host", [Service("daemon", command, socket=own, log=str(tmp_path / "log"))]).save(tmp_path)
    with socket.socket(socket.AF_UNIX) as reports:
        reports.bind(test)
        reports.listen()
        reports.settimeout(20)
        with subprocess.Popen([sys.executable, "-c", INIT, str(tmp_path)]) as init:
            try:
                with reports.accept()[0] as first:
                    assert first.recv(16) == b"ending"
                    os.kill(init.pid, signal.SIGHUP)

                with reports.accept()[0] as second:
                    assert second.recv(16) == b"ending"
            finally:
                init.kill()
