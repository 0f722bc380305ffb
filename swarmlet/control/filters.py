"""Filters for lists, with Docker's names and meaning.

One of a key's values must match, and all keys must match; of labels, all values must match. Names
and ids match by prefix, the rest exactly.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeVar

from swarmlet.api import networks, pb
from swarmlet.api.errors import InvalidArgument

E = TypeVar("E")

Wanted = Mapping[str, Sequence[str]]

# Docker's two states; here, every node of the cluster has been accepted.
MEMBERSHIPS: dict[str, bool] = {"accepted": True, "pending": False}
MODES: dict[str, str] = {
    "replicated": "replicated",
    "global": "global",
    "replicated-job": "replicated_job",
    "global-job": "global_job",
}


def read_filters(filters: Iterable[pb.Filter], accepted: frozenset[str]) -> Wanted:
    """Groups the filters' values by key. Raises InvalidArgument for a key that is not `accepted`."""
    desired: dict[str, list[str]] = {}
    for item in filters:
        if item.key not in accepted:
            raise InvalidArgument(f"invalid filter '{item.key}'")
        desired.setdefault(item.key, []).extend(item.values)
    return desired


def has_prefix(text: str, prefixes: Sequence[str]) -> bool:
    """Whether `text` starts with one of the prefixes; True if there are none."""
    return not prefixes or any(text.startswith(prefix) for prefix in prefixes)


def has_labels(labels: Mapping[str, str], conditions: Sequence[str]) -> bool:
    """Whether the labels meet all conditions: `key` (with any value) or `key=value`."""
    for condition in conditions:
        key, _, value = condition.partition("=")
        if key not in labels or (value and labels[key] != value):
            return False
    return True


def read_words(desired: Wanted, key: str, known: Mapping[str, E]) -> list[E]:
    """Maps the filter values of `key` through `known`. Raises InvalidArgument for an unknown value."""
    values = []
    for word in desired.get(key, ()):
        if word.lower() not in known:
            raise InvalidArgument(f"invalid {key} filter: '{word}'")
        values.append(known[word.lower()])
    return values


def network_filter(given: Iterable[pb.Filter]) -> Callable[[pb.Network], bool]:
    """Returns a predicate for the networks that match the filters. Raises InvalidArgument."""
    desired = read_filters(given, frozenset({"id", "name", "driver", "label", "scope", "type"}))
    types = read_words(desired, "type", {"builtin": True, "custom": False})
    names, drivers, scopes = (desired.get(key, ()) for key in ("name", "driver", "scope"))
    return lambda network: (
        has_prefix(network.id, desired.get("id", ()))
        and (not names or any(name in network.spec.name for name in names))
        and (not drivers or networks.driver_of(network.spec) in drivers)
        and (not scopes or network.spec.scope in scopes)
        and (not types or networks.is_predefined(network) in types)
        and has_labels(network.spec.labels, desired.get("label", ()))
    )
