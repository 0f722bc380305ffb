"""A command whose reader has gone, as with `| head`, ends quietly."""

import os
import subprocess
import sys

import pytest


@pytest.mark.integration
@pytest.mark.parametrize("line", ["--help", "service create --help", "context ls", "completion bash"])
def test_a_closed_pipe_prints_no_error(line):
    reader, writer = os.pipe()
    os.close(reader)

    with os.fdopen(writer, "wb") as pipe:
        done = subprocess.run(
            [sys.executable, "-m", "swarmlet", *line.split()],
            env={**os.environ, "PYTHONUNBUFFERED": ""},
            stdout=pipe,
            stderr=subprocess.PIPE,
            check=False,
        )

    assert (done.returncode, done.stderr) == (141, b"")
