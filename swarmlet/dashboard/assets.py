"""The pages' files from the package, kept in memory and compressed once.

Their path contains a digest that changes with any of them, so browsers may cache them for good, but
not the documents that refer to them. So a new version's manager never runs an old version's
scripts.
"""

import gzip
import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_TYPES: Final = {
    ".html": "text/html",
    ".js": "text/javascript",
    ".css": "text/css",
    ".svg": "image/svg+xml",
    ".txt": "text/plain",
}
_BASE = "{base}"
"""The placeholder for the versioned base path in HTML documents."""


@dataclass(frozen=True)
class Asset:
    body: bytes
    packed: bytes
    content_type: str


class Assets(dict[str, Asset]):
    """All files by path. Reading them takes some 50 ms: do not create it on the event loop."""

    def __init__(self) -> None:
        static = Path(__file__).with_name("static")
        contents_by_name = {str(file.relative_to(static)): file.read_bytes() for file in static.rglob("*.*")}
        digest = hashlib.sha256()
        for name in sorted(contents_by_name):
            digest.update(name.encode() + b"\0" + contents_by_name[name])
        self.base = f"/static/{digest.hexdigest()[:16]}"
        for name, body in contents_by_name.items():
            suffix = Path(name).suffix
            if suffix == ".html":
                body = body.replace(_BASE.encode(), self.base.encode())
            packed = gzip.compress(body, mtime=0)
            self[name] = Asset(body, packed, _TYPES.get(suffix, "application/octet-stream"))
