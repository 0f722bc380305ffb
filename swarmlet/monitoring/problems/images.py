"""Problems of services that follow their image's tag, where nobody is at a terminal to see them. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from swarmlet.monitoring.problems.detection import WARNING, Problem
from swarmlet.monitoring.rows import Row


def image_problems(services: Iterable[Row], tags: Iterable[Row]) -> Iterator[Problem]:
    """Yields at most one for each service: whatever keeps new images of its tag from it."""
    by_name = {tag["name"]: tag for tag in tags}
    for service in services:
        if (tag := by_name.get(service["follows"])) is not None and (found := _problem(service, tag)):
            yield found


def _problem(service: Row, tag: Row) -> Problem | None:
    name, update = service["name"], service["update"]

    def problem(title: str, reason: str, since: float = 0) -> Problem:
        return Problem(WARNING, "image", service["id"], title, reason, since)

    if update["state"] == "held" and not service["canaryWaits"] and service["image"] != service["before"]:
        reason = f"{service['image']}: {update['message']}. Later images of {tag['name']} wait until then."
        return problem(f"A new image of {name} waits to be promoted", reason, update["started"])
    if tag["error"]:
        return problem(f"The image of {name} cannot be checked", f"{tag['name']}: {tag['error']}")
    if refusal := tag["refusals"].get(service["id"]):
        return problem(f"A new image of {name} cannot be rolled out", f"{tag['name']}: {refusal}")
    return None
