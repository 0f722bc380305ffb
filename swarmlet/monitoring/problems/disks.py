"""The problem of a node whose engine's disk is nearly full, or cannot be written at all."""

from typing import Final

from swarmlet.monitoring.problems.detection import CRITICAL, WARNING, Fault, Problem
from swarmlet.monitoring.rows import Row
from swarmlet.rules.nodes.disks import FULL
from swarmlet.util.quantities import format_size

_CRITICAL_PERCENT: Final = 3
_USAGE_ADVICE: Final = '"swarmlet system df --verbose" shows what takes the space.'


def disk_problem(node: Row) -> Problem | None:
    """Returns a problem if a Ready node's engine disk is nearly full, or cannot be written."""
    if node["state"] != "ready":
        return None
    if node["disk"]["fault"]:
        return _fault_problem(node)
    return _nearly_full_problem(node) if node["disk"]["nearlyFull"] else None


def _fault_problem(node: Row) -> Problem:
    """Returns the critical problem of a node whose disk is full or read-only."""
    name, disk = node["name"], node["disk"]
    if disk["fault"] == FULL:
        remedy = f"Free space on {name}: {_USAGE_ADVICE}"
    else:
        remedy = (
            f'Check the disk and its mount on {name}: "dmesg" shows the errors of the kernel. '
            f'"swarmlet node update --availability drain {name}" moves its tasks away.'
        )
    return Problem(
        CRITICAL,
        "disk",
        node["id"],
        f"The disk of {name} is {disk['fault']}",
        f"Its Docker Engine cannot write to {disk['writeError']}. The node gets no new tasks."
        + _largest(disk),
        advice=f"{remedy} The node takes tasks again as soon as it can write.",
        cause_id=disk["fault"],
        blames={node["id"]: Fault.DISK},
    )


def _nearly_full_problem(node: Row) -> Problem:
    free_percent = 100 * node["disk"]["free"] / max(node["disk"]["size"], 1)
    return Problem(
        CRITICAL if free_percent < _CRITICAL_PERCENT else WARNING,
        "disk",
        node["id"],
        f"The disk of {node['name']} is nearly full",
        f"About {free_percent:.0f} % is free. The node gets new tasks last.{_largest(node['disk'])}",
        advice=_USAGE_ADVICE,
    )


def _largest(disk: Row) -> str:
    """Returns a sentence on the service that fills the disk, if one does."""
    if not (service := disk["largestService"]):
        return ""
    return f" The containers of service {service['name']} take {format_size(service['size'], 3)}."
