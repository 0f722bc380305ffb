"""`swarmlet ...` as a user types it, without the start of Python.

That costs more than what most commands do, and tests give thousands of them on machines that they
keep busy. So one process imports the program, and a child of it is each command.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from multiprocessing import get_context
from pathlib import Path

from tests.command_modules import COMMAND_MODULES

_CONTEXT = get_context("forkserver")
_CONTEXT.set_forkserver_preload([__name__, "swarmlet.lab.cluster", *COMMAND_MODULES])


def run(
    words: Sequence[str],
    *,
    environment: Mapping[str, str],
    stdin: str = "",
    cwd: Path | None = None,
    timeout: float,
) -> subprocess.CompletedProcess[str]:
    """As subprocess.run of the program with these words."""
    with tempfile.TemporaryDirectory(prefix="typed-") as name:
        directory = Path(name)
        (directory / "0").write_text(stdin)
        command = _CONTEXT.Process(
            target=_command, args=(list(words), dict(environment), str(cwd or Path.cwd()), name)
        )
        # Not by `start`, which also looks at all others: their threads would not be told of their ends.
        child = command._Popen(command)
        try:
            if child.wait(timeout) is None:
                error = subprocess.TimeoutExpired(["swarmlet", *words], timeout)
                for path in sorted(directory.glob("[12]")):
                    error.add_note(path.read_text(errors="replace"))
                raise error
        finally:
            # Also of a test that is given up: what it made cannot be removed while a command works on it.
            child.kill()
            child.wait()
        written = [(directory / stream).read_text() for stream in "12"]
        return subprocess.CompletedProcess(["swarmlet", *words], child.returncode, *written)


def _command(words: list[str], environment: dict[str, str], cwd: str, streams: str) -> None:
    from swarmlet.cli.main import main

    os.environ.clear()
    os.environ.update(environment)
    os.chdir(cwd)
    for number, flags in enumerate((os.O_RDONLY, os.O_WRONLY | os.O_CREAT, os.O_WRONLY | os.O_CREAT)):
        opened = os.open(f"{streams}/{number}", flags)
        os.dup2(opened, number)
        os.close(opened)
    sys.stdin = os.fdopen(0, closefd=False)
    sys.argv = ["swarmlet", *words]
    main()
