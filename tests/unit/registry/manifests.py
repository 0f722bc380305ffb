"""A sample manifest list and digest."""

import hashlib
import json

LIST = json.dumps(
    {
        "manifests": [
            {"platform": {"os": "linux", "architecture": "amd64"}},
            {"platform": {"os": "linux", "architecture": "arm", "variant": "v7"}},
            {"platform": {"os": "linux", "architecture": "arm", "variant": "v6"}},
            {"platform": {"os": "unknown", "architecture": "unknown"}},
        ]
    }
).encode()
DIGEST = f"sha256:{hashlib.sha256(LIST).hexdigest()}"
