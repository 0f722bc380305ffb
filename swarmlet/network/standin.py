"""Re-exports names that an earlier release's waiting DNS fallback imports after an upgrade on disk."""

from swarmlet.network.dns_fallback import stand_in

__all__ = ["stand_in"]
