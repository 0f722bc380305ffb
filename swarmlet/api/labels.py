"""Labels that mean something to the cluster."""

from collections.abc import Mapping
from typing import Final

STACK_LABEL: Final = "com.docker.stack.namespace"
"""On everything that belongs to a stack: its name."""


def user_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Returns a node's labels without those that Swarmlet's commands keep there for themselves."""
    return {key: value for key, value in labels.items() if not key.startswith("swarmlet.")}
