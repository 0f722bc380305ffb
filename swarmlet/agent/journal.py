"""Re-exports names that an earlier release's waiting DNS fallback imports after an upgrade on disk."""

from swarmlet.agent.task_store import BOOT_ID, TableFile

__all__ = ["BOOT_ID", "TableFile"]
