"""What a command has found that needs its user's attention."""

from __future__ import annotations

from typing import NamedTuple


class Notice(NamedTuple):
    text: str
    """What is the case, in one line without a full stop."""
    remedy: str = ""
    """What to do about it. It must also work after the command. Further lines, such as YAML, are kept."""
    is_destructive: bool = False
    """Whether the command removes or replaces something, which the user must see before that happens."""

    def __str__(self) -> str:
        return f"{self.text}. {self.remedy}" if self.remedy else self.text
