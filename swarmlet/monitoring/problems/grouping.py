"""Makes one entry of the same problem of many services or nodes, so that the list fits on a screen. Pure.

This is only for people. JSON and notifications keep a problem for each service, whose id does not depend on
how many others have the same problem.
"""

import zlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from swarmlet.monitoring.problems.detection import CRITICAL, WARNING, Group, Problem, sorted_problems
from swarmlet.rules.tasks.task_errors import together
from swarmlet.util.plurals import first_few

GROUP_MIN: Final = 3


def grouped(problems: Iterable[Problem]) -> list[Problem]:
    """Merges GROUP_MIN or more problems of one group into one entry, also among consequences, and sorts."""
    groups: defaultdict[Group | None, list[Problem]] = defaultdict(list)
    for problem in problems:
        groups[problem.group].append(problem)
    entries: list[Problem] = []
    for group, members in groups.items():
        entries += members if group is None or len(members) < GROUP_MIN else [_entry(group, members)]
    return sorted_problems(
        replace(entry, consequences=tuple(grouped(entry.consequences))) if entry.consequences else entry
        for entry in entries
    )


def _entry(group: Group, problems: Iterable[Problem]) -> Problem:
    """Merges the problems of one group into a single problem, which has them as members."""
    members = sorted(problems, key=lambda member: (member.severity != CRITICAL, member.name))
    consequences = {(effect.kind, effect.id): effect for member in members for effect in member.consequences}
    return Problem(
        CRITICAL if members[0].severity == CRITICAL else WARNING,
        members[0].kind,
        f"group-{zlib.crc32(repr(group).encode()):x}",
        f"{len(members)} {group.title}: {first_few([member.name for member in members])}",
        group.reason or _commonest_reason(members),
        min((member.since for member in members if member.since), default=0),
        group.advice,
        consequences=tuple(consequences.values()),
        members=tuple(replace(member, consequences=()) for member in members),
    )


def _commonest_reason(members: Sequence[Problem]) -> str:
    """Returns the first line that most reasons have, with the members' names unless all have it."""
    names = together((member.name, member.reason.partition("\n")[0]) for member in members)
    reason = max(names, key=lambda line: len(names[line]))
    return reason if len(names) == 1 else f"{first_few(names[reason])}: {reason}"
