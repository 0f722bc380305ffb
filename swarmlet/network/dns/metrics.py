"""Counts DNS queries by outcome, for metrics."""

from dataclasses import dataclass


@dataclass
class Counts:
    """The DNS queries since the start, by outcome. Every query counts once."""

    answered: int = 0
    forwarded: int = 0
    """Forwarded to another resolver, which answered."""
    failed: int = 0
    refused: int = 0
    """Always 0, since no client is refused. Kept for dashboards that show it."""
    dropped: int = 0
