"""Adds entries to the lists `files` and `data` of a Compose file, and preserves all its other bytes. Pure.

A YAML library would reformat the whole file. So text is inserted at the positions that the parser reports,
and the result is parsed again as a check.
"""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

import webencodings
import yaml

from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up.ownership.proposal import as_yaml, scalar
from swarmlet.compose.yaml_loader import ComposeError, parse
from swarmlet.util.textfile import decode

type Lists = Mapping[str, Sequence[str]]
_LINE_END = re.compile(r"\r\n|\n|\r")


def amended(data: bytes, lists: Lists) -> bytes | None:
    """Returns the Compose file with the entries added to the lists in its top-level `x-swarmlet`.

    None if that would change anything else, as where a list is an alias.
    """
    try:
        text, encoding = webencodings.decode(data, webencodings.UTF8, errors="strict")
        mark = data.removesuffix(webencodings.encode(text, encoding))
        for key, entries in lists.items():
            text = _with_entries(text, key, entries)
        result = mark + webencodings.encode(text, encoding)
        before, after = (parse(decode(version, ""), "").content for version in (data, result))
    except ComposeError, ValueError, yaml.YAMLError:
        return None
    section = before.get(EXTENSION) or {}
    expected = {key: [*(section.get(key) or ()), *entries] for key, entries in lists.items()}
    return result if after == {**before, EXTENSION: {**section, **expected}} else None


def _with_entries(text: str, key: str, entries: Sequence[str]) -> str:
    """Appends the entries to the list `x-swarmlet.KEY` in the YAML text, creating it if necessary."""
    root = next(yaml.compose_all(text.replace("\t", " "), yaml.SafeLoader))
    key_and_value = _find(root, EXTENSION)
    if key_and_value is None:
        if isinstance(root, yaml.MappingNode) and root.flow_style:
            return _at_start(text, root, {EXTENSION: {key: entries}})
        return _with_lines(text, root.end_mark.index, ["", *as_yaml({key: entries}).split("\n")])
    section_key, section = key_and_value
    key_and_value = _find(section, key)
    if key_and_value is None:
        if isinstance(section, yaml.MappingNode) and section.flow_style:
            return _at_start(text, section, {key: entries})
        indent = section.value[0][0].start_mark.column if section.value else section_key.start_mark.column + 2
        lines = [f"{' ' * indent}{key}:", *_list_item_lines(entries, indent + 2)]
        return _with_lines(
            text, _next_line_start(text, _end(section) if section.value else _end(section_key)), lines
        )
    list_key, items = key_and_value
    if not isinstance(items, yaml.SequenceNode):
        return _with_lines(
            text,
            _next_line_start(text, _end(list_key)),
            _list_item_lines(entries, list_key.start_mark.column + 2),
        )
    if items.flow_style:
        at = _end(items.value[-1]) if items.value else text.index("[", items.start_mark.index) + 1
        return (
            text[:at] + ", " * bool(items.value) + json.dumps(entries, ensure_ascii=False)[1:-1] + text[at:]
        )
    line = _LINE_END.split(text[: items.value[-1].start_mark.index])[-1]
    return _with_lines(
        text, _next_line_start(text, _end(items)), _list_item_lines(entries, len(line) - len(line.lstrip()))
    )


def _find(node: yaml.Node, key: str) -> tuple[yaml.Node, yaml.Node] | None:
    """Returns the key node and value node of `key` in a mapping; None if it is absent."""
    pairs = node.value if isinstance(node, yaml.MappingNode) else ()
    return next((pair for pair in pairs if pair[0].value == key), None)


def _end(node: yaml.Node) -> int:
    """Returns where the YAML node's last value ends. The node's end mark may include later comments."""
    while isinstance(node, yaml.CollectionNode) and not node.flow_style:
        node = node.value[-1][1] if isinstance(node, yaml.MappingNode) else node.value[-1]
    return int(node.end_mark.index)


def _next_line_start(text: str, index: int) -> int:
    match = _LINE_END.search(text, index)
    return match.end() if match else len(text)


def _list_item_lines(entries: Sequence[str], indent: int) -> list[str]:
    return [f"{' ' * indent}- {scalar(entry)}" for entry in entries]


def _with_lines(text: str, index: int, lines: Sequence[str]) -> str:
    """Inserts the lines at the beginning of a line, or at the end of the text."""
    end = next(iter(_LINE_END.findall(text)), "\n")
    head = text[:index] if text[:index].endswith(("\n", "\r")) else text[:index] + end
    return head + "".join(line + end for line in lines) + text[index:]


def _at_start(text: str, mapping: yaml.Node, pair: Mapping[str, Any]) -> str:
    """Inserts the key and value at the start of a flow mapping (one in braces)."""
    at = text.index("{", mapping.start_mark.index) + 1
    return text[:at] + json.dumps(pair, ensure_ascii=False)[1:-1] + ", " * bool(mapping.value) + text[at:]
