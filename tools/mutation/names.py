"""Names lines by their text, so that a sample and its results outlast changes elsewhere in a file."""

import hashlib
from collections import Counter


def digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:10]


def line_names(path: str, source: str) -> list[str]:
    seen: Counter[str] = Counter()
    names = []
    for text in source.split("\n"):
        seen[text] += 1
        names.append(digest(path, text, seen[text]))
    return names
