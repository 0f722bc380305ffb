"""Finds the mutants of a file, by Cosmic Ray's operators and by deletion, and draws seeded samples."""

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cosmic_ray import plugins
from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code

from tools.mutation import deletions
from tools.mutation.names import digest, line_names

DELETION = "DeleteStatement"
_INERT_TYPES = ("name", "string", "newline", "trailer", "atom_expr", "simple_stmt", "expr_stmt", "suite")


@dataclass(frozen=True)
class Mutant:
    path: str
    line: int
    function: frozenset[str]
    """The names of the lines of its function. Empty for a constant, a default or a decorator: the import runs
    its line, and no test."""
    line_name: str
    column: int
    operator: str
    occurrence: int
    """Its number among this operator's mutants of the file."""
    variant: int

    @property
    def place(self) -> tuple[str, int]:
        return self.line_name, self.column

    @property
    def id(self) -> str:
        return digest(self.place, self.operator, self.variant)

    def apply(self, source: str) -> str:
        if self.operator == DELETION:
            return deletions.without(source, deletions.statements(source)[self.occurrence])
        return str(mutate_code(source, plugins.get_operator(self.operator)(), self.occurrence))


def mutants_of(path: str) -> Iterator[Mutant]:
    """Yields all mutants of a file, except those of type annotations and of the `*` among parameters."""
    source = Path(path).read_text(encoding="utf-8")
    nodes = [node for node in ast_nodes(get_ast(source)) if not _is_inert(node)]
    names = line_names(path, source)
    functions = _functions_by_line(source, names)
    for occurrence, statement in enumerate(deletions.statements(source)):
        line = statement.lineno
        yield Mutant(
            path, line, functions[line], names[line - 1], statement.col_offset, DELETION, occurrence, 0
        )
    for name in plugins.operator_names():
        operator_class = plugins.get_operator(name)
        if operator_class.arguments():
            continue
        operator = operator_class()
        found = (
            (node, variant, start)
            for node in nodes
            for variant, (start, _) in enumerate(operator.mutation_positions(node))
        )
        for occurrence, (node, variant, (line, column)) in enumerate(found):
            if not _is_declaration(node):
                yield Mutant(path, line, functions[line], names[line - 1], column, name, occurrence, variant)


def sample(mutants: Iterable[Mutant], seed: int, size: int) -> list[Mutant]:
    """Draws `size` positions, and one mutant at each.

    Drawing among all mutants would flatter the tests: a `+` has eleven, and most of them raise at once.
    """
    by_place = defaultdict(list)
    for mutant in mutants:
        by_place[mutant.place].append(mutant)
    places = sorted(by_place, key=lambda place: digest(seed, place))[:size]
    return [min(by_place[place], key=lambda mutant: digest(seed, mutant.id)) for place in places]


def _functions_by_line(source: str, names: Sequence[str]) -> Mapping[int, frozenset[str]]:
    found: dict[int, frozenset[str]] = defaultdict(frozenset)
    # Inner functions come later.
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = range(node.body[0].lineno, (node.end_lineno or 0) + 1)
            found |= dict.fromkeys(lines, frozenset(names[line - 1] for line in lines))
    return found


def _is_inert(node: Any) -> bool:
    """Whether no operator changes such a node. Most nodes are, and each would be shown to 200 operators."""
    return node.type in _INERT_TYPES or (node.type == "operator" and node.value in "()[]{}.,:=")


def _is_declaration(node: Any) -> bool:
    if node.parent is not None and node.parent.type == "parameters":
        return True
    while node.parent is not None:
        before = node.get_previous_sibling()
        if before == "->" or (before == ":" and node.parent.type in ("annassign", "tfpdef")):
            return True
        node = node.parent
    return False
