"""Nouns in the singular or plural, and shortened lists and texts, for messages."""

from collections.abc import Sequence


def plural(count: int, noun: str) -> str:
    """Returns "task" for one, else "tasks"."""
    return noun if count == 1 else f"{noun}s"


def counted(count: int, noun: str) -> str:
    """Returns "1 task" or "2 tasks"."""
    return f"{count} {plural(count, noun)}"


def first_few(names: Sequence[str], count: int = 3) -> str:
    """Returns "a, b" or "a, b, c and 4 more"."""
    rest = len(names) - count
    return ", ".join(names[:count]) + (f" and {rest} more" if rest > 0 else "")


def ellipsis(text: str, width: int) -> str:
    """`text`, cut to `width` characters with an ellipsis as the last."""
    return text if len(text) <= width else text[: width - 1] + "…"
