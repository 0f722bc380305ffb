"""The entry point of `swarmlet`: asks the daemon first, and imports the commands only if it must."""

import io
import os
import sys
lazy import gc
lazy import signal

lazy from swarmlet.cli.delegation import ran
lazy from swarmlet.cli.root import cli
lazy from swarmlet.client.remote.relay import relay

INTERRUPTED = 130


def main() -> None:
    try:
        _open_closed_streams()
        # What `-H ssh://` runs on the host. Not a command of click's, which is slow to import.
        if sys.argv[1:3] == ["system", "dial-stdio"]:
            os._exit(relay(*sys.argv[3:4]))
        if ran(sys.argv[1:], os.environ):
            # All is printed and nothing is open: the interpreter has nothing to tidy up.
            os._exit(0)
        _escape_what_cannot_be_printed()
        # Nothing that is imported is garbage; looking for some took a tenth of a short command's time.
        gc.set_threshold(100_000)

        def end(*_: object) -> None:
            os._exit(INTERRUPTED)

        signal.signal(signal.SIGINT, end)
        is_terminated = False

        def terminate(*_: object) -> None:
            """Ends the command as Ctrl-C does, so that a cancelled CI job says what it has left."""
            nonlocal is_terminated
            is_terminated = True
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            raise KeyboardInterrupt

        def handle_signals() -> None:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            signal.signal(signal.SIGTERM, terminate)

        cli.before_command = handle_signals
        try:
            cli.main(prog_name="swarmlet")
        finally:
            signal.signal(signal.SIGINT, end)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            if is_terminated:
                # So that the sender sees the process die of SIGTERM.
                signal.raise_signal(signal.SIGTERM)
            # Skips the interpreter's final garbage collection.
            gc.freeze()
    except KeyboardInterrupt:
        os._exit(INTERRUPTED)


def _open_closed_streams() -> None:
    """Opens /dev/null for closed standard streams, so that no connection gets their descriptors."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: PTH123, SIM115 - pathlib is not imported yet


def _escape_what_cannot_be_printed() -> None:
    """Makes output tolerate characters that its encoding lacks.

    As Python does for stderr: in a locale without UTF-8, a single character would end the command.
    """
    for stream in (sys.stdout, sys.stderr):
        # As click does: ASCII is what a missing locale gives, not what the terminal shows.
        if isinstance(stream, io.TextIOWrapper) and stream.encoding in ("ascii", "ANSI_X3.4-1968"):
            stream.reconfigure(encoding="utf-8", errors=stream.errors)
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")
