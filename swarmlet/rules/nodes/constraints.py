"""Placement constraints: `node.labels.zone == east`, `node.role != manager`.

The scheduler and the orchestrators evaluate them, and control parses them to refuse invalid ones early.
Syntax, case rules and error texts are SwarmKit's (manager/constraint): keys and values are case-insensitive,
and label names are case-sensitive. An attribute that a node lacks never satisfies `==`, and always satisfies
`!=`. Unlike in SwarmKit, a value may be quoted, and a label's value may be empty: `node.labels.jobs==` is met
by a label without a value, not by a node without the label. A renamed node also has its former hostnames.
"""

import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from itertools import product

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.errors import InvalidArgument

NODE_LABEL_PREFIX = "node.labels."
ENGINE_LABEL_PREFIX = "engine.labels."
_OPERATORS = ("==", "!=")
_FACTS: Mapping[str, Callable[[pb.Node], str]] = {
    "node.id": lambda node: node.id,
    "node.hostname": lambda node: node.description.hostname,
    "node.ip": lambda node: node.status.addr,
    "node.role": lambda node: word_of(pb.NodeRole, node.spec.role),
    "node.platform.os": lambda node: node.description.platform.os,
    "node.platform.arch": lambda node: node.description.platform.architecture,
}
_KEYS = (*_FACTS, "node.labels.NAME", "engine.labels.NAME")
_KEY = re.compile(r"[a-z_][a-z0-9\-_.]+", re.IGNORECASE | re.ASCII)
_VALUE = re.compile(r"[a-z0-9:\-_\s.*()?+\[\]\\^$|/]+", re.IGNORECASE | re.ASCII)


@dataclass(frozen=True, slots=True)
class Constraint:
    key: str
    is_equality: bool
    value: str

    def matches(self, node: pb.Node) -> bool:
        """Whether the node satisfies the constraint. An unknown key is never satisfied."""
        fact = node_fact(node, self.key)
        if fact is None:
            return False
        if self.key.lower() == "node.ip":
            return self._matches_address(fact)
        is_met = fact.casefold() == self.value.casefold()
        if self.key.lower() == "node.hostname":
            is_met = is_met or self.value.casefold() in node.former_hostnames
        if not self.value:
            is_met = _has_label(node, self.key) and is_met
        return is_met == self.is_equality

    def contradicts(self, other: Constraint) -> bool:
        """Whether the two exclude each other, as `node.role==worker` and `node.role==manager` do."""
        if _normal_key(self.key) != _normal_key(other.key) or not (self.is_equality or other.is_equality):
            return False
        required, second = (self, other) if self.is_equality else (other, self)
        if self.key.lower() != "node.ip":
            return (required.value.casefold() == second.value.casefold()) != second.is_equality
        try:
            ours, theirs = (ipaddress.ip_network(rule.value, strict=False) for rule in (required, second))
        except ValueError:
            return False
        if second.is_equality:
            return not ours.overlaps(theirs)
        return ours.network_address in theirs and ours.broadcast_address in theirs

    def _matches_address(self, address: str) -> bool:
        """Whether the IP address is inside (`==`) or outside (`!=`) the constraint's address or CIDR range.

        A constraint whose value is neither matches nothing.
        """
        try:
            network = ipaddress.ip_network(self.value, strict=False)
        except ValueError:
            return False
        try:
            is_inside = ipaddress.ip_address(address) in network
        except ValueError:
            is_inside = False
        return is_inside == self.is_equality


def parse_constraints(expressions: Iterable[str]) -> list[Constraint]:
    """Parses placement constraints. Raises InvalidArgument, in Docker's words, for the first invalid one."""
    return [_parse(expression) for expression in expressions]


@lru_cache(maxsize=1024)
def _parse(expression: str) -> Constraint:
    """Parses one placement constraint, `KEY==VALUE` or `KEY!=VALUE`. Raises InvalidArgument."""
    operator = next((symbol for symbol in _OPERATORS if symbol in expression), None)
    if operator is None:
        raise InvalidArgument(f"constraint expected one operator from {', '.join(_OPERATORS)}")
    key, _, value = expression.partition(operator)
    key, value = key.strip(), value.strip()
    if _KEY.fullmatch(key) is None:
        raise InvalidArgument(f"key '{key}' is invalid")
    if len(value) > 1 and value[0] == value[-1] and value[0] in "'\"":
        value = value[1:-1].strip()
    is_label = key.lower().startswith((NODE_LABEL_PREFIX, ENGINE_LABEL_PREFIX))
    if _VALUE.fullmatch(value) is None and not (is_label and not value):
        raise InvalidArgument(f"value '{value}' is invalid")
    return Constraint(key, operator == "==", value)


def node_matches(expressions: Iterable[str], node: pb.Node) -> bool:
    """Whether the node satisfies all constraints. No node satisfies an invalid expression."""
    try:
        return all(constraint.matches(node) for constraint in parse_constraints(expressions))
    except InvalidArgument:
        return False


def contradict(expressions: Iterable[str], others: Iterable[str]) -> bool:
    """Whether one of the constraints contradicts one of the others. False if an expression is invalid."""
    try:
        pairs = product(parse_constraints(expressions), parse_constraints(others))
    except InvalidArgument:
        return False
    return any(constraint.contradicts(other) for constraint, other in pairs)


def constraint_warnings(expressions: Iterable[str]) -> list[str]:
    """Returns a warning for each constraint with an unknown key, which no node ever satisfies."""
    return [
        f"no node satisfies the constraint {expression}: its key is none of {', '.join(_KEYS)}"
        for expression in expressions
        if node_fact(pb.Node(), _parse(expression).key) is None
    ]


def preference_warnings(preferences: Iterable[pb.PlacementPreference]) -> list[str]:
    """Returns a warning for each placement preference with an unknown key, which the scheduler ignores."""
    keys = (preference.spread.spread_descriptor for preference in preferences)
    return [
        f"the placement preference spread={key} has no effect: spread over a key such as node.labels.zone"
        for key in keys
        if node_fact(pb.Node(), key) is None
    ]


def _normal_key(key: str) -> str:
    """Returns the key in lower case, except for a label's name."""
    for prefix in (NODE_LABEL_PREFIX, ENGINE_LABEL_PREFIX):
        if key.lower().startswith(prefix):
            return prefix + key[len(prefix) :]
    return key.lower()


def _has_label(node: pb.Node, key: str) -> bool:
    """Whether the node has the label that `key` names as `node.labels.NAME` or `engine.labels.NAME`."""
    if key.lower().startswith(NODE_LABEL_PREFIX):
        return key[len(NODE_LABEL_PREFIX) :] in node.spec.labels
    return key[len(ENGINE_LABEL_PREFIX) :] in node.description.engine.labels


def node_fact(node: pb.Node, key: str) -> str | None:
    """Returns the node's value for a constraint key such as `node.labels.zone`; None for an unknown key."""
    lowered = key.lower()
    if lowered.startswith(NODE_LABEL_PREFIX) and len(key) > len(NODE_LABEL_PREFIX):
        return node.spec.labels.get(key[len(NODE_LABEL_PREFIX) :], "")
    if lowered.startswith(ENGINE_LABEL_PREFIX) and len(key) > len(ENGINE_LABEL_PREFIX):
        return node.description.engine.labels.get(key[len(ENGINE_LABEL_PREFIX) :], "")
    fact = _FACTS.get(lowered)
    return None if fact is None else fact(node)
