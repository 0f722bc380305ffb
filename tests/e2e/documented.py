"""Wraps `swarmlet` so that the documentation's commands work in a lab with the process runtime."""

import sys
from collections.abc import Sequence

from swarmlet.cli.main import main
from tests.command_line import parsed

STAND_IN = ("sleep", "infinity")
"""The command of a service for which the documentation names only an image."""


def adapted(words: Sequence[str]) -> list[str]:
    """Returns the arguments with additions that avoid registries and shorten waits."""
    context = parsed(words)
    if context.command_path == "swarmlet stack deploy":
        return [*words, "--resolve-image=never", "--detach"]
    if context.command_path != "swarmlet service create":
        return list(words)
    at = words.index("create") + 1
    given = ["--no-resolve-image"]
    if "job" not in (context.params["mode"] or ""):
        given += ["--update-monitor=500ms", "--rollback-monitor=500ms"]
    program = STAND_IN if len(context.params["args"]) == 1 else ()
    return [*words[:at], *given, *words[at:], *program]


if __name__ == "__main__":
    sys.argv[1:] = adapted(sys.argv[1:])
    main()
