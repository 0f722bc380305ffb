"""Reads equivalent.txt, the list of mutants that no test can catch."""

from pathlib import Path
from typing import NamedTuple

EQUIVALENT = Path(__file__).with_name("equivalent.txt")


class Equivalent(NamedTuple):
    id: str
    path: str
    code: str
    """The text of its line. With that, a test notices an outdated id without finding all mutants."""
    reason: str


def read_equivalents() -> list[Equivalent]:
    found = []
    path = code = ""
    for line in EQUIVALENT.read_text(encoding="utf-8").splitlines():
        if line.startswith(" "):
            ids, _, reason = line.strip().partition(" ")
            found += [Equivalent(mutant_id, path, code, reason) for mutant_id in ids.split(",")]
        elif line and not line.startswith("#"):
            path, _, code = line.partition(":")
    return found
