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

    def problem(title: str, reason: str, advice: str, since: float = 0) -> Problem:
        return Problem(WARNING, "image", service["id"], title, reason, since, advice, cause_id=title)

    if update["state"] == "held" and not service["canaryWaits"] and service["image"] != service["before"]:
        reason = f"{service['image']}: {update['message']}. Later images of {tag['name']} wait until then."
        advice = f'Run "swarmlet service promote {name}", or "swarmlet service rollback {name}".'
        return problem(f"A new image of {name} waits to be promoted", reason, advice, update["started"])
    if tag["error"]:
        advice = "Check the image's name, the registry and the service's login. The leader keeps trying."
        return problem(f"The image of {name} cannot be checked", f"{tag['name']}: {tag['error']}", advice)
    if refusal := tag["refusals"].get(service["id"]):
        advice = "Correct what the error names, or deploy the image yourself."
        return problem(f"A new image of {name} cannot be rolled out", f"{tag['name']}: {refusal}", advice)
    return None
