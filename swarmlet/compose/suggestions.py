"""Finds the key that the author of a misspelt one probably meant."""

import difflib
import re
import unicodedata
from collections.abc import Iterable

_SIMILARITY_MIN = 0.65
_PREFIX_LENGTH_MIN = 3


def nearest(key: str, known_keys: Iterable[str]) -> str:
    """The known key that is most similar to `key`, or "" if none is."""
    by_form = {_normalize(name): name for name in known_keys}
    desired = _normalize(key)
    closest = difflib.get_close_matches(desired, by_form, n=1, cutoff=_SIMILARITY_MIN)
    longer = (
        [form for form in by_form if form.startswith(desired)] if len(desired) >= _PREFIX_LENGTH_MIN else []
    )
    return next((by_form[form] for form in (*closest, *sorted(longer, key=len, reverse=True))), "")


def _normalize(key: str) -> str:
    """Normalizes a key: `dependsOn` and `Depends-On` both become `depends_on`."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])|[\s-]+", "_", key.strip()).lower()


def odd_character(key: str) -> str:
    """Returns the code ("U+00A0") of the key's first invisible character or unusual space, or ""."""
    odd = (c for c in key if c != " " and unicodedata.category(c) in ("Cc", "Cf", "Zs", "Zl", "Zp"))
    return next((f"U+{ord(character):04X}" for character in odd), "")
