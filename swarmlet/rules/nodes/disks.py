"""How full a node's disk is, whether it can be written, and the settings of the image cleanup."""

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument

HIGH_PERCENT = 85
LOW_PERCENT = 80
NEARLY_FULL_PERCENT = 90
FULL, READ_ONLY, FAILING = "full", "read-only", "failing"
"""The values of `Disk.fault`."""


def describe_fault(node: pb.Node) -> str:
    """Says that a node's disk cannot be written, as in "the node is ..."; empty if it can."""
    fault = node.description.disk.fault
    if not fault:
        return ""
    return "out of disk space" if fault == FULL else "unable to write to its disk"


def used_percent(disk: pb.Disk) -> float:
    """Returns how full the disk is. Blocks that the file system reserves for root count as used."""
    return 100 * (1 - disk.free_bytes / disk.size_bytes) if disk.size_bytes else 0.0


def thresholds(settings: pb.ImageCleanup) -> tuple[int, int]:
    """Returns the disk usage in percent at which the image cleanup starts, and at which it stops."""
    return settings.high_percent or HIGH_PERCENT, settings.low_percent or LOW_PERCENT


def validate_cleanup(settings: pb.ImageCleanup) -> None:
    """Raises InvalidArgument unless the low threshold is below the high one, and that is below 100%."""
    high, low = thresholds(settings)
    if not low < high < 100:
        raise InvalidArgument(
            f"image cleanup cannot start at {high}% and stop at {low}%: --image-cleanup-high must be "
            "below 100, and above --image-cleanup-low"
        )
