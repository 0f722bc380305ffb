"""Runs a server program for the duration of a context."""

import subprocess
import time
from contextlib import contextmanager


@contextmanager
def running(words, is_ready):
    with subprocess.Popen(words) as process:
        try:
            deadline = time.monotonic() + 60
            while True:
                try:
                    if is_ready():
                        break
                except ConnectionError:
                    pass
                assert process.poll() is None
                assert time.monotonic() < deadline
                time.sleep(0.05)
            yield
        finally:
            process.kill()
