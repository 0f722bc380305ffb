"""Filters for lists, with Docker's names and meaning.

One of a key's values must match, and all keys must match; of labels, all values must match. Names
and ids match by prefix, the rest exactly. The names of networks and volumes, which in Docker the engine
filters and not SwarmKit, match regular expressions.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from swarmlet.api import networks, pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.util.patterns import search_names

type Wanted = Mapping[str, Sequence[str]]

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


def read_words[E](desired: Wanted, key: str, values_by_word: Mapping[str, E]) -> list[E]:
    """Looks up each word of the filter `key`. Raises InvalidArgument for an unknown word."""
    values = []
    for word in desired.get(key, ()):
        if word.lower() not in values_by_word:
            raise InvalidArgument(f"invalid {key} filter: '{word}'")
        values.append(values_by_word[word.lower()])
    return values


async def matching_names(names: Collection[str], patterns: Sequence[str]) -> set[str]:
    """Returns the names that match a regular expression; all if there is none. Raises InvalidArgument."""
    if not patterns:
        return set(names)
    try:
        matches = await search_names(patterns, names)
    except TimeoutError:
        raise InvalidArgument("the name filter takes too long: use a simpler regular expression") from None
    # A path, such as /srv/c++, need not match itself as an expression.
    return matches.union(name for name in names if has_prefix(name, patterns))


async def matching_networks(
    candidates: Sequence[pb.Network], conditions: Iterable[pb.Filter]
) -> list[pb.Network]:
    """Returns the networks that match the filters. Raises InvalidArgument."""
    desired = read_filters(conditions, frozenset({"id", "name", "driver", "label", "scope", "type"}))
    types = read_words(desired, "type", {"builtin": True, "custom": False})
    names = await matching_names([network.spec.name for network in candidates], desired.get("name", ()))
    drivers, scopes = desired.get("driver", ()), desired.get("scope", ())
    return [
        network
        for network in candidates
        if has_prefix(network.id, desired.get("id", ()))
        and network.spec.name in names
        and (not drivers or networks.driver_of(network.spec) in drivers)
        and (not scopes or network.spec.scope in scopes)
        and (not types or networks.is_predefined(network) in types)
        and has_labels(network.spec.labels, desired.get("label", ()))
    ]
