"""Problems of images: a followed tag that is not rolled out, and replicas that run different builds. Pure."""

from collections.abc import Iterable, Iterator, Mapping

from swarmlet.monitoring.problems.detection import WARNING, Problem
from swarmlet.monitoring.rows import Row
from swarmlet.util.plurals import first_few


def image_problems(services: Iterable[Row], tags: Iterable[Row]) -> Iterator[Problem]:
    """Yields a problem for each service that follows a tag, but cannot get that tag's new images."""
    by_name = {tag["name"]: tag for tag in tags}
    for service in services:
        if (tag := by_name.get(service["follows"])) is not None and (tag_problem := _problem(service, tag)):
            yield tag_problem


def mixed_builds_problem(service: Row, tasks: Iterable[Row], nodes: Mapping[str, Row]) -> Problem | None:
    """Returns a problem if running tasks on one platform have different builds of the service's image."""
    if service["iteration"] is not None:
        return None
    by_platform: dict[str, dict[str, set[str]]] = {}
    for task in tasks:
        if "build" in task and task.get("image") == service["image"] and (node := nodes.get(task["node"])):
            replica = f"{service['name']}.{task['slot']}" if task.get("slot") else service["name"]
            places = by_platform.setdefault(node["platform"], {}).setdefault(task["build"], set())
            places.add(f"{replica} on {node['name']}")
    builds = next((builds for builds in by_platform.values() if len(builds) > 1), None)
    if builds is None:
        return None
    name, image = service["name"], service["image"]
    builds_text = first_few(sorted(f"one in {first_few(sorted(places))}" for places in builds.values()))
    return Problem(
        WARNING,
        "image",
        service["id"],
        f"The replicas of {name} run different builds",
        f"Image {image} is not pinned to a digest, and {len(builds)} builds of it run: {builds_text}.",
        advice=f'Run "swarmlet image push {image}" where the right build is, and deploy the name that it '
        f'prints. If all nodes have the right build, run "swarmlet service restart {name}".',
        cause_id="mixed-builds",
    )


def _problem(service: Row, tag: Row) -> Problem | None:
    """Returns a problem if the followed tag's image awaits promotion, cannot be checked, or was refused."""
    name, update = service["name"], service["update"]

    def problem(title: str, reason: str, remedy: str, since: float = 0) -> Problem:
        return Problem(WARNING, "image", service["id"], title, reason, since, remedy, cause_id=title)

    if update["state"] == "held" and not service["canaryWaits"] and service["image"] != service["before"]:
        reason = f"{service['image']}: {update['message']}. Later images of {tag['name']} wait until then."
        remedy = f'Run "swarmlet service promote {name}", or "swarmlet service rollback {name}".'
        return problem(f"A new image of {name} waits to be promoted", reason, remedy, update["started"])
    if tag["error"]:
        remedy = "Check the image's name, the registry and the service's login. The leader keeps trying."
        return problem(f"The image of {name} cannot be checked", f"{tag['name']}: {tag['error']}", remedy)
    if refusal := tag["refusals"].get(service["id"]):
        remedy = "Correct what the error names, or deploy the image yourself."
        return problem(f"A new image of {name} cannot be rolled out", f"{tag['name']}: {refusal}", remedy)
    return None
