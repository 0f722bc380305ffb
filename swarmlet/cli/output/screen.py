"""Named lines of progress: redrawn in place on a terminal, printed once if the output is not one."""

import os
import shutil
import sys
from typing import TextIO

from swarmlet.client.terminal import escaped, one_line, unescaped_stdout

_BAR_WIDTH = 50
_LINE_WIDTH_WITH_BAR = 80


class Display:
    """The base class of progress displays. It shows nothing itself, as `--quiet` needs."""

    def __init__(self) -> None:
        self._lines: dict[str, str] = {}

    def prepare(self, name: str) -> None:
        """Reserves a line, in the order of the calls, on a terminal."""

    def show(
        self,
        name: str,
        text: str,
        *,
        share: float | None = None,
        is_countdown: bool = False,
        is_slow: bool = False,
    ) -> None:
        """Sets a line's text. `share` (0 to 1) draws a bar; a countdown's text may change with time alone.

        Logs leave out lines with a bar, unless `is_slow`. The line without a name is the final message.
        """

    def settle(self, name: str, text: str) -> None:
        """Sets a line's final text; the line may then make room for others."""
        self.show(name, text)

    def log(self, name: str, text: str) -> None:
        """Prints a line only in logs, for progress that a terminal shows as a bar."""

    def close(self) -> None:
        """Leaves the cursor below the last line, and all lines as they are: other output may follow."""


def display_for(*, quiet: bool) -> Display:
    """Returns the display that suits standard output: silent, plain, or redrawn on a terminal."""
    if quiet:
        return Display()
    can_move = sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
    return TerminalDisplay(unescaped_stdout()) if can_move else PlainDisplay(sys.stdout)


class PlainDisplay(Display):
    """A progress display for logs and pipes: prints each line once and no bars, as Docker does."""

    def __init__(self, out: TextIO) -> None:
        super().__init__()
        self._out = out

    def show(
        self,
        name: str,
        text: str,
        *,
        share: float | None = None,
        is_countdown: bool = False,
        is_slow: bool = False,
    ) -> None:
        last_text = self._lines.get(name)
        if (share is not None and not is_slow) or last_text == text:
            return
        if is_countdown and last_text is not None and last_text.partition(" ")[0] == text.partition(" ")[0]:
            return
        self._lines[name] = text
        self.log(name, text)

    def log(self, name: str, text: str) -> None:
        self._out.write(f"{_labelled(name, text)}\n")
        self._out.flush()


class TerminalDisplay(Display):
    """Redraws each line in place while all lines fit on the screen; otherwise shows the oldest ones."""

    def __init__(self, out: TextIO) -> None:
        super().__init__()
        self._out = out
        self._drawn = 0
        """The number of lines from the first one to the cursor."""

    def prepare(self, name: str) -> None:
        if name not in self._lines:
            self.show(name, " ")

    def show(
        self,
        name: str,
        text: str,
        *,
        share: float | None = None,
        is_countdown: bool = False,
        is_slow: bool = False,
    ) -> None:
        line = self._cut(_labelled(name, text), share)
        if self._lines.get(name) == line:
            return
        is_new = name not in self._lines
        self._lines[name] = line
        if len(self._lines) > self._available_lines():
            self._redraw()
        elif is_new:
            self._out.write(f"{line}\n")
            self._drawn += 1
        else:
            up = len(self._lines) - list(self._lines).index(name)
            self._out.write(f"\x1b[{up}A\r\x1b[2K{line}\x1b[{up}B\r")
        self._out.flush()

    def settle(self, name: str, text: str) -> None:
        """Prints the line above the others, from where it scrolls away with earlier output."""
        self._lines.pop(name, None)
        self._redraw(f"{_labelled(name, text)}\n")
        self._out.flush()

    def close(self) -> None:
        # Otherwise, the next line would be drawn over output that follows.
        self._lines.clear()
        self._drawn = 0
        self._out.flush()

    def _redraw(self, above: str = "") -> None:
        """Erases the drawn lines, prints `above`, and draws as many lines as fit on the screen."""
        capacity = self._available_lines()
        lines = list(self._lines.values())
        if len(lines) > capacity:
            lines = [*lines[: capacity - 1], self._cut(f"... and {len(lines) - capacity + 1} more")]
        back = f"\x1b[{self._drawn}A\r\x1b[J" if self._drawn else ""
        self._out.write(back + above + "".join(f"{line}\n" for line in lines))
        self._drawn = len(lines)

    def _cut(self, line: str, share: float | None = None) -> str:
        """Adds a bar for `share`, and truncates to the terminal's width: a wrapped line counts as two."""
        width = shutil.get_terminal_size().columns
        if share is not None and width >= _LINE_WIDTH_WITH_BAR:
            line = f"{line} {_progress_bar(share)}"
        return line[: max(1, width - 1)]

    def _available_lines(self) -> int:
        return max(2, shutil.get_terminal_size().lines - 1)


def _labelled(name: str, text: str) -> str:
    """Returns "name: text", or only the text if there is no name, with control characters escaped."""
    return one_line(f"{name}: {text}") if name else escaped(text)


def _progress_bar(share: float) -> str:
    filled = min(_BAR_WIDTH, int(share * 100) // 2)
    return f"[{'=' * filled}>{' ' * (_BAR_WIDTH - filled)}]"
