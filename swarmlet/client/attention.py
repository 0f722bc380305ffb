"""Collects what needs attention while a command runs, and prints it last, in one block.

A warning is overlooked among routine lines, and useless after the change. So destructive notices are printed
twice: before the first change or prompt, and in the block. Outside a block, every notice is printed
immediately.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import click

from swarmlet.client import requests
from swarmlet.client.terminal import one_line
from swarmlet.rules.commands.notices import Notice

HEADING = "Needs attention:"


@contextmanager
def block() -> Iterator[None]:
    """Prints the notices that are added meanwhile at the end, also if the command fails."""
    if _collected() is not None:
        yield
        return
    meta = click.get_current_context().meta
    notices = meta[__name__] = dict[Notice, bool]()
    is_error_next = True
    try:
        yield
        is_error_next = False
    finally:
        del meta[__name__]
        requests.warn(_format_block(notices))
        if notices and is_error_next:
            click.echo(err=True)


def add(notices: Iterable[Notice]) -> None:
    """Adds the notices to the block, each once."""
    collected = _collected()
    if collected is None:
        requests.warn(one_line(str(notice)) for notice in notices)
        return
    for notice in notices:
        collected.setdefault(notice, False)


def warn(warnings: Iterable[str]) -> None:
    """Adds warnings that include their remedy, such as a manager's. Outside a block, prints them as is."""
    if _collected() is None:
        requests.warn(warnings)
    else:
        add(Notice(text.removeprefix("Warning: ").removeprefix("WARNING: ")) for text in warnings)


def warn_first(warnings: Iterable[str], prefix: str = "") -> None:
    """Prints the new destructive notices and the warnings now, before a change. The block repeats them."""
    announce()
    collected = _collected()
    for text in warnings:
        requests.warn([text], prefix)
        if collected is not None:
            collected[Notice(text, is_destructive=True)] = True


def announce() -> None:
    """Prints the destructive notices that are new. To be called before a change or a question."""
    collected = _collected() or {}
    for notice, is_announced in collected.items():
        if notice.is_destructive and not is_announced:
            requests.warn([one_line(notice.text)], "WARNING: ")
            collected[notice] = True


def _collected() -> dict[Notice, bool] | None:
    """Returns the notices collected so far, each with whether it was already printed."""
    context = click.get_current_context(silent=True)
    return context.meta.get(__name__) if context else None


def _format_block(notices: Iterable[Notice]) -> Iterator[str]:
    ordered = sorted(notices, key=lambda notice: not notice.is_destructive)
    if ordered:
        yield f"\n{HEADING}"
    for notice in ordered:
        yield f"- {one_line(notice.text)}"
        yield from (f"  {one_line(line)}" for line in notice.remedy.split("\n") if line)
        yield from (one_line(line) for line in notice.snippet.split("\n") if line)
