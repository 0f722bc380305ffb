"""The process of `swarmlet daemon`."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

A_DAEMON_WITH_A_THREAD_THAT_WAITS = """
import sys, threading
from swarmlet.cli.main import main
from swarmlet.node import daemon

def run(config):
    threading.Thread(target=threading.Event().wait).start()
    sys.stderr.write("stopped")
    return 3

daemon.run = run
sys.argv = ["swarmlet", "daemon"]
main()
"""


def test_the_daemon_exits_although_an_engine_call_hangs() -> None:
    done = subprocess.run(
        [sys.executable, "-c", A_DAEMON_WITH_A_THREAD_THAT_WAITS],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )

    assert (done.returncode, done.stderr) == (3, "stopped")


def test_the_default_authority_is_lets_encrypt_except_in_tests() -> None:
    script = A_DAEMON_WITH_A_THREAD_THAT_WAITS.replace('"stopped"', "config.acme_directory")
    outside = {name: value for name, value in os.environ.items() if name != "SWARMLET_ACME_DIRECTORY"}

    directories = [
        subprocess.run(
            [sys.executable, "-c", script], env=env, capture_output=True, text=True, timeout=100
        ).stderr
        for env in (os.environ, outside)
    ]

    assert directories == ["", "https://acme-v02.api.letsencrypt.org/directory"]
