"""Overlays between two hosts."""

from __future__ import annotations

from tests.network.overlay.fixtures import bare, pair

__all__ = ["bare", "pair"]
