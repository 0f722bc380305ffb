"""Asks the user whether each untracked mounted path holds project files or data."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import click

from swarmlet.client import attention
from swarmlet.client.terminal import one_line
from swarmlet.compose.project import Source
from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up.changes import listed
from swarmlet.compose.up.loading.reader import Application
from swarmlet.compose.up.ownership.amendment import amended
from swarmlet.compose.up.ownership.owners import Owner
from swarmlet.compose.up.ownership.proposal import Entry, as_lists, as_yaml
from swarmlet.compose.yaml_loader import parse_all
from swarmlet.rules.commands.notices import Notice

_MEANING = (
    'What is below "files" is sent from the checkout, and replaced and removed with it.\n'
    'What is below "data" is never sent. What tasks write stays in either case.'
)
_NAMES_MAX = 10


def warn_of_unowned(application: Application, entries: Sequence[Entry]) -> None:
    """Warns of mounted paths that are declared neither as files nor as data, with YAML lines to paste."""
    if not entries:
        return
    source = _file_for(application, entries)
    content = next((document.content for document in parse_all(source.text, source.name)), {})
    present, added = content.get(EXTENSION) or {}, as_lists(entries)
    keys = (owner.value for owner in Owner)
    lists = {key: [*map(str, present.get(key) or ()), *added.get(key, ())] for key in keys}
    position = f"in place of the top-level {EXTENSION} of" if EXTENSION in content else "at the end of"
    paths = listed([entry.path for entry in entries[:_NAMES_MAX]], len(entries))
    notice = Notice(
        f"The Compose file does not say who owns {paths}",
        f"{_MEANING}\nCheck these lines, and put them {position} {source.name}:",
        snippet=as_yaml({key: texts for key, texts in lists.items() if texts}),
    )
    attention.add([notice])


def ask_for_owners(application: Application, proposed: Sequence[Entry]) -> None:
    """Asks whether each mounted path holds files or data, and offers to write that into the Compose file.

    The application gets the answers in either case. Raises click.Abort.
    """
    click.echo(f"\nNeither git nor the Compose file says who owns these mounted paths.\n{_MEANING}", err=True)
    _print_as_yaml(proposed)
    entries = list(proposed)
    if not click.confirm("Is that right?", default=True, err=True):
        entries = [_prompt_for_owner(entry) for entry in proposed]
        _print_as_yaml(entries)
    name = _file_for(application, entries).name
    is_wanted = click.confirm(one_line(f"Add these lines to {name}?"), default=True, err=True)
    if not (is_wanted and _write(Path(name), entries)):
        warn_of_unowned(application, entries)
    lists = cast("dict[str, Any]", application.project.content).setdefault(EXTENSION, {})
    for entry in entries:
        lists[entry.owner.value] = [*lists.get(entry.owner.value, ()), entry.text]


def _print_as_yaml(entries: Sequence[Entry]) -> None:
    click.echo("\n".join(["", *map(one_line, as_yaml(as_lists(entries)).split("\n")), ""]), err=True)


def _prompt_for_owner(entry: Entry) -> Entry:
    keys = click.Choice([owner.value for owner in Owner])
    answer = click.prompt(one_line(entry.path), type=keys, default=entry.owner.value, err=True)
    return entry._replace(owner=Owner(answer))


def _write(file: Path, entries: Sequence[Entry]) -> bool:
    """Adds the entries to the Compose file. Returns False, and prints the reason, if that fails."""
    try:
        data = amended(file.read_bytes(), as_lists(entries))
        if data is not None:
            # In place, so that links, owner and mode stay. It only grows.
            with file.open("r+b") as stream:
                stream.write(data)
            return True
        reason = "the lines do not fit in without other changes"
    except OSError as error:
        reason = error.strerror or str(error)
    click.echo(one_line(f"Cannot change {file}: {reason}"), err=True)
    return False


def _file_for(application: Application, entries: Sequence[Entry]) -> Source:
    """Returns the Compose file to add the entries to: the last one that introduces one of their mounts.

    An entry without its mount would be refused.
    """
    sources = application.origin.sources
    mounts = (re.compile(rf"{re.escape(entry.mount)}/?[:,}}\s\"']") for entry in entries)
    firsts = (
        next((n for n, source in enumerate(sources) if mount.search(source.text)), 0) for mount in mounts
    )
    return sources[max(firsts)]
