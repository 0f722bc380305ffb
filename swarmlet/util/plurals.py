"""Nouns in the singular or plural, for messages."""


def plural(count: int, noun: str) -> str:
    """Returns "task" for one, else "tasks"."""
    return noun if count == 1 else f"{noun}s"


def counted(count: int, noun: str) -> str:
    """Returns "1 task" or "2 tasks"."""
    return f"{count} {plural(count, noun)}"
