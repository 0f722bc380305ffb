"""What the waiting DNS fallback of an earlier release imports, after an upgrade on disk."""

from swarmlet.agent.task_store import BOOT_ID, TableFile

__all__ = ["BOOT_ID", "TableFile"]
