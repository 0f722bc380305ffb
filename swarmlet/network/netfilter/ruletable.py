"""An nftables table of our own: rules as text, and elements of maps and sets that change one by one.

Only what differs from the last time is written. When rules change, other than by new ones at the end, the
whole table is rewritten. Conntrack keeps established connections as they are, and new ones find complete
rules at any moment.
"""

import json
import struct
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

import structlog

from swarmlet.network.netfilter import nft_elements
from swarmlet.network.netfilter.libnftables import FAMILIES, Nft
from swarmlet.network.virtual_services import Address, BalancerFailed, changed_keys

_VOLATILE_FIELDS = ("handle", "elem", "count")
"""They change while the rules stay the same. Newer versions list the count of a set that has a size."""

log = structlog.get_logger(__name__)


class Word(NamedTuple):
    """One part of a key or value: as text for nftables, and as bytes for the kernel."""

    text: str
    packed: bytes


class ElementKey(NamedTuple):
    """Names one element: its map or set, and its key there."""

    name: str
    key: tuple[Word, ...]


type Elements = Mapping[ElementKey, tuple[Word, ...]]
"""Their values; those of sets are empty."""


# Cached, since most containers of a node have the same services.
@lru_cache(maxsize=1 << 14)
def address(value: Address) -> Word:
    return Word(str(value), value.packed)


def protocol(name: str, number: int) -> Word:
    """Returns an IP protocol as a part of an nftables key, in text and binary form."""
    return Word(name, bytes([number, 0, 0, 0]))


def port(number: int) -> Word:
    return Word(str(number), struct.pack("!HH", number, 0))


@lru_cache
def number(value: int) -> Word:
    return Word(str(value), struct.pack("=I", value))


def mac(text: str) -> Word:
    return Word(text, bytes.fromhex(text.replace(":", "")))


def goto(chain: str) -> Word:
    return Word(f"goto {chain}", b"")


class RuleTable[K: Hashable, V]:
    """A table in the calling thread's namespace; every call has to come from the same one. Blocking.

    Each key and value given to `write` stands for some elements; no two of them share an element.
    """

    def __init__(
        self,
        name: str,
        elements_of: Callable[[Iterable[V]], Elements],
        *,
        family: str = "ip",
    ) -> None:
        """Prepares the table without writing it. Raises FailedPrecondition without the nftables library.

        `elements_of` converts the values of `write` to elements.
        """
        self.name = name
        self._table = f"{family} {name}"
        self._family = FAMILIES[family]
        self._elements_of = elements_of
        self._nft = Nft()
        self._commands = ""
        self._written_values: dict[K, V] | None = None
        self._retained: Elements = {}
        """Old elements that stay in the kernel until the next change, see `nft_elements.is_chained_map`."""
        self._listed_rules: frozenset[str] = frozenset()

    def write(self, commands: str, desired: Mapping[K, V], *, verify: bool = False) -> int:
        """Makes these the table's rules and elements. Raises BalancerFailed.

        `commands`: add maps, sets, chains and rules to an empty table. With `verify`, repairs what another
        program has changed, and returns the number of keys concerned: all, and at least 1, if it was a rule.
        """
        repaired = 0
        if verify and self._written_values is not None:
            repaired = self._count_drift(self._written_values)
            if repaired:
                log.warning("repairing rules", table=self._table, repairs=repaired)
                self._written_values = None
        if not self._change(commands, desired):
            self._write_all(commands, desired)
        return repaired

    def _change(self, commands: str, desired: Mapping[K, V]) -> bool:
        """Writes only what differs; False if the table has to be written anew."""
        written_values = self._written_values
        if written_values is None:
            return False
        different = changed_keys(written_values, desired)
        try:
            if not self._add_rules(commands):
                return False
            if different:
                before = self._elements_of(written_values[key] for key in different if key in written_values)
                self._exchange(before, self._elements_of(desired[key] for key in different if key in desired))
        except BalancerFailed:
            # The kernel does not have what was written.
            return False
        self._written_values = dict(desired)
        return True

    def _add_rules(self, commands: str) -> bool:
        """Adds the rules that are new at the end; False if the table has to be written anew."""
        if commands == self._commands:
            return True
        added = commands.removeprefix(f"{self._commands}\n")
        if added == commands or not self._nft.generations.is_intact(self._table):
            return False
        self._nft.generations.transact(self._table, lambda: self._nft.run(added))
        self._learn_rules(commands)
        return self._nft.generations.is_intact(self._table)

    def _exchange(self, before: Elements, after: Elements) -> None:
        """Changes the kernel's elements from `before` to `after`, in one transaction."""
        if before == after:
            return
        held = {**self._retained, **before}
        retained_elements = {
            element: value
            for element, value in before.items()
            if element not in after and nft_elements.is_chained_map(element.name)
        }
        # Elements that stay are not touched: they may have counters.
        out = [
            _packed(e, value)
            for e, value in held.items()
            if e not in retained_elements and after.get(e) != value
        ]
        into = [_packed(element, value) for element, value in after.items() if held.get(element) != value]
        self._nft.generations.transact(
            self._table, lambda: nft_elements.exchange(self.name, out, into, family=self._family)
        )
        self._retained = retained_elements

    def present(self) -> list[tuple[str, str, str]] | None:
        """The elements that the kernel has, as text: map or set, key, value; None if there is no table.

        Raises BalancerFailed.
        """
        objects = self._nft.table(self._table)
        return None if objects is None else list(_listed_elements(objects))

    def counted(self, name: str) -> dict[tuple[Any, ...], tuple[int, int]]:
        """Returns packets and bytes by key, of a set with counters, in one read. Raises BalancerFailed."""
        objects = self._nft.listed(f"list set {self._table} {name}") or []
        elements = [item["elem"] for entry in objects for item in entry.get("set", {}).get("elem", [])]
        return {
            tuple(element["val"]["concat"]): (element["counter"]["packets"], element["counter"]["bytes"])
            for element in elements
        }

    def remove(self) -> None:
        """Removes the table. Idempotent. Raises BalancerFailed."""
        self._written_values = None
        self._nft.generations.forget(self._table)
        self._nft.remove(self._table)

    def _write_all(self, commands: str, desired: Mapping[K, V]) -> None:
        """Replaces the whole table with these rules and elements."""
        self._written_values = None
        text = [commands]
        by_name: dict[str, list[str]] = defaultdict(list)
        for element, value in self._elements_of(desired.values()).items():
            by_name[element.name].append(_text(element.key) + (f" : {_text(value)}" if value else ""))
        for name, entries in by_name.items():
            text.append(f"add element {self._table} {name} {{ {', '.join(entries)} }}")
        self._nft.generations.assume(self._table)
        self._nft.generations.transact(self._table, lambda: self._nft.rewrite(self._table, "\n".join(text)))
        self._learn_rules(commands)
        self._written_values, self._retained = dict(desired), {}

    def _learn_rules(self, commands: str) -> None:
        """Records how nftables lists the rules just written, since that differs between versions."""
        self._listed_rules = _rules(self._nft.listed(f"list table {self._table}", elements=False) or [])
        self._commands = commands

    def _count_drift(self, written_values: Mapping[K, V]) -> int:
        """How many keys' elements in the kernel differ from what was written."""
        if self._nft.generations.is_intact(self._table):
            return 0
        objects = self._nft.generations.verify(self._table, lambda: self._nft.table(self._table))
        if objects is None or _rules(objects) != self._listed_rules:
            self._nft.generations.forget(self._table)
            return max(len(written_values), 1)
        expected = _as_listed(self._elements_of(written_values.values()))
        differing = expected ^ (set(_listed_elements(objects)) - _as_listed(self._retained))
        if not differing:
            return 0
        self._nft.generations.forget(self._table)
        owners = {
            (name, key): owner
            for owner, value in written_values.items()
            for name, key, _ in _as_listed(self._elements_of([value]))
        }
        return len({owners.get((name, key), (name, key)) for name, key, _ in differing})


def _text(words: Iterable[Word]) -> str:
    """Joins words into a concatenation in nft syntax, such as `tcp . 80`."""
    return " . ".join([word.text for word in words])


def _as_listed(elements: Elements) -> set[tuple[str, str, str]]:
    """Returns each element as text, as nftables lists it: map or set, key, value."""
    return {(element.name, _text(element.key), _text(value)) for element, value in elements.items()}


def _packed(element: ElementKey, value: tuple[Word, ...]) -> nft_elements.Element:
    """Converts an element to its binary form for netlink."""
    key = b"".join(word.packed for word in element.key)
    if not value:
        return element.name, key, b""
    if value[0].text.startswith("goto "):
        return element.name, key, value[0].text.removeprefix("goto ")
    return element.name, key, b"".join(word.packed for word in value)


def _rules(objects: Iterable[Mapping[str, Any]]) -> frozenset[str]:
    """Returns a listing's chains, rules, maps and sets in comparable form, without handles or elements."""
    rules = set()
    positions: dict[str, int] = defaultdict(int)
    for entry in objects:
        for kind in entry.keys() & {"chain", "rule", "map", "set"}:
            fields = {name: value for name, value in entry[kind].items() if name not in _VOLATILE_FIELDS}
            if kind == "rule":
                positions[fields["chain"]] += 1
                fields["place"] = positions[fields["chain"]]
            rules.add(json.dumps({kind: fields}, sort_keys=True))
    return frozenset(rules)


def _listed_elements(objects: Iterable[Mapping[str, Any]]) -> Iterable[tuple[str, str, str]]:
    """Yields the map or set, the key, and the value of each element in a listing."""
    for entry in objects:
        holder = entry.get("map") or entry.get("set") or {}
        for element in holder.get("elem", []):
            key, value = element if isinstance(element, list) else (element, None)
            yield holder["name"], _listed_text(key), "" if value is None else _listed_text(value)


def _listed_text(value: Any) -> str:
    """Converts a key or value of a JSON listing to nft syntax."""
    if isinstance(value, dict) and "elem" in value:
        # An element with a counter.
        value = value["elem"]["val"]
    if isinstance(value, dict) and "concat" in value:
        return " . ".join(map(str, value["concat"]))
    if isinstance(value, dict) and "goto" in value:
        return f"goto {value['goto']['target']}"
    return str(value)
