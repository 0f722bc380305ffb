"""How lines of progress are drawn."""

import io

import pytest

from swarmlet.cli.output.screen import PlainDisplay, TerminalDisplay


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> io.StringIO:
    monkeypatch.setenv("COLUMNS", "120")
    monkeypatch.setenv("LINES", "5")
    return io.StringIO()


def shown(written: str) -> list[str]:
    """What a terminal has on it after that, from the top."""
    screen, row = [""], 0
    for part in written.replace("\x1b[", "\n\x1b").split("\n"):
        if part.startswith("\x1b"):
            count = "".join(c for c in part[1:] if c.isdigit())
            kind = part[1 + len(count)]
            text = part[2 + len(count) :]
            # The split has taken this for a new line.
            row -= 1
            if kind == "A":
                row -= int(count)
            elif kind == "B":
                row += int(count)
            elif kind == "J":
                del screen[row + 1 :]
                screen[row] = ""
            part = text.lstrip("\r")
            if kind == "K":
                screen[row] = ""
        screen[row] = part or screen[row]
        row += 1
        screen += [""] * (row + 1 - len(screen))
    return [line for line in screen if line]


def test_terminal_lines_are_redrawn_in_place(terminal: io.StringIO) -> None:
    display = TerminalDisplay(terminal)

    display.show("overall progress", "0 out of 1 tasks")
    display.show("1/1", "running  ", share=1.0)
    display.show("overall progress", "1 out of 1 tasks")
    display.show("overall progress", "1 out of 1 tasks")

    assert terminal.getvalue() == (
        "overall progress: 0 out of 1 tasks\n"
        f"1/1: running   [{'=' * 50}>]\n"
        "\x1b[2A\r\x1b[2Koverall progress: 1 out of 1 tasks\x1b[2B\r"
    )


def test_lines_beyond_the_terminal_height_appear_when_others_finish(terminal: io.StringIO) -> None:
    display = TerminalDisplay(terminal)

    for name in "abcdef":
        display.show(name, "starting")
    full = shown(terminal.getvalue())
    for name in "abc":
        display.settle(name, "converged")

    assert full == ["a: starting", "b: starting", "c: starting", "... and 3 more"]
    assert shown(terminal.getvalue()) == [
        *(f"{name}: converged" for name in "abc"),
        *(f"{name}: starting" for name in "def"),
    ]


def test_a_redraw_does_not_overwrite_other_output(terminal: io.StringIO) -> None:
    display = TerminalDisplay(terminal)

    display.show("db", "1/1 tasks")
    display.close()
    terminal.write("Creating service web\n")
    display.show("web", "0/1 tasks")
    display.settle("db", "converged")

    assert shown(terminal.getvalue()) == [
        "db: 1/1 tasks",
        "Creating service web",
        "db: converged",
        "web: 0/1 tasks",
    ]


def test_non_terminal_output_has_full_reasons_and_no_progress_bars() -> None:
    out = io.StringIO()
    display = PlainDisplay(out)
    reason = "no suitable node " + 200 * "x"

    display.show("1/1", "preparing", share=0.5)
    display.show("1/1", reason)
    display.show("1/1", "preparing (pulling image)", share=0.5, is_slow=True)

    assert out.getvalue() == f"1/1: {reason}\n1/1: preparing (pulling image)\n"
