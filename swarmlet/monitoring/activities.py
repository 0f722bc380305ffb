"""Describes operations in progress, such as updates, starts and drains, which are not problems. Pure."""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from swarmlet.monitoring.health import Health
from swarmlet.monitoring.problems.detection import ROLLING
from swarmlet.monitoring.problems.grouping import GROUP_MIN
from swarmlet.monitoring.rows import Row
from swarmlet.rules.tasks.closed_ports import advise_no_check
from swarmlet.util.plurals import counted, first_few


class Activity(NamedTuple):
    name: str
    """Of the service or node."""
    text: str
    plural: str = ""
    """The text for several, in which "{}" stands for their number. Empty if it needs a line of its own."""


def service_activity(service: Row, health: Health) -> Activity | None:
    """Returns the service's operation in progress, such as an update or start. For a job, only a drain."""
    name = service["name"]

    def activity(text: str, plural: str) -> Activity:
        if health.awaits_port_long:
            return Activity(name, f"{text}. {advise_no_check(name)}")
        return Activity(name, text, plural)

    if health.draining_nodes:
        drain = f"the drain of {first_few(health.draining_nodes)}"
        return activity(f"{drain}, where {name} still runs", f"{drain}, where {{}} services still run")
    if service["iteration"] is not None:
        return None
    state, backup = service["update"]["state"], service["backup"]
    if state in ROLLING or state == "held":
        what = ROLLING.get(state, "held update")
    elif health.not_ready or health.is_short:
        what = "backup" if backup and backup["stoppedUntil"] else "start"
    elif health.port_activity:
        return Activity(name, health.port_activity, "the wait for {} services to accept connections")
    else:
        return None
    not_ready = f", {counted(health.not_ready, 'new task')} not ready yet" if health.not_ready else ""
    count = f"{health.running} of {health.wanted} running{not_ready}"
    return activity(f"the {what} of {name}, {count}", f"the {what} of {{}} services")


def node_activity(node: Row) -> Activity:
    """Returns the activity of waiting for a node that is not Ready."""
    text = f"the wait for node {node['name']}, which has not responded yet"
    return Activity(node["name"], text, "the wait for {} nodes, which have not responded yet")


def grouped_lines(activities: Iterable[Activity]) -> list[str]:
    """Returns the activities' texts in their order, with one line for those that many share."""
    groups: defaultdict[str, list[Activity]] = defaultdict(list)
    for activity in activities:
        groups[activity.plural or activity.text].append(activity)
    lines: list[str] = []
    for plural, members in groups.items():
        if len(members) < GROUP_MIN:
            lines += (member.text for member in members)
        else:
            names = first_few([member.name for member in members])
            lines.append(f"{plural.replace('{}', str(len(members)))}: {names}")
    return lines
