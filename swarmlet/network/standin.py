"""What the waiting DNS fallback of an earlier release imports, after an upgrade on disk."""

from swarmlet.network.dns_fallback import stand_in

__all__ = ["stand_in"]
