"""Runs `swarmlet ...` in a child of a fork server, which has already imported the program.

Starting Python takes longer than most commands do, and the tests run thousands of them.
"""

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
    """Runs `swarmlet` with these arguments, like `subprocess.run` with captured output."""
    with tempfile.TemporaryDirectory(prefix="typed-") as name:
        directory = Path(name)
        (directory / "0").write_text(stdin)
        command = _CONTEXT.Process(
            target=_command, args=(list(words), dict(environment), str(cwd or Path.cwd()), name)
        )
        # `start` would also poll all other children, and their threads would miss their exits.
        child = command._Popen(command)
        try:
            if child.wait(timeout) is None:
                error = subprocess.TimeoutExpired(["swarmlet", *words], timeout)
                for path in sorted(directory.glob("[12]")):
                    error.add_note(path.read_text(errors="replace"))
                raise error
        finally:
            # Also if the test is aborted: its resources cannot be removed while a command uses them.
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
