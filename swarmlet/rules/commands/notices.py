"""Notices: findings of a command that need the user's attention."""

from typing import NamedTuple


class Notice(NamedTuple):
    text: str
    """The finding, in one line without a full stop."""
    remedy: str = ""
    """What to do about it. It must also work after the command. It may have several lines."""
    is_destructive: bool = False
    """Whether the command removes or replaces something, which the user must see before that happens."""
    snippet: str = ""
    """Lines to paste, such as YAML. They follow the remedy, and are not indented."""

    def __str__(self) -> str:
        return f"{self.text}. {self.remedy}" if self.remedy else self.text
