"""Overlays between two hosts."""

from tests.network.overlay.fixtures import bare, pair

__all__ = ["bare", "pair"]
