"""All tests. Imports `swarmlet` first, because it sets environment variables that gRPC reads on import."""

import swarmlet

__all__ = ["swarmlet"]
