"""Makes failing steps few, by delta debugging."""

import time
from collections.abc import Callable

from tests.twin.judge import COMMAND, IMAGE, IMAGE_FILES, ORDER, VARIABLES, Difference
from tests.twin.project import Step

_EDITS = {
    IMAGE: ("image",),
    IMAGE_FILES: ("image",),
    VARIABLES: ("version", "key"),
    ORDER: ("service", "needs"),
}
_MOVE = (("server", "up"), ("compose", "import"))


def guesses(steps: list[Step], difference: Difference) -> list[list[Step]]:
    """The steps that name what differs: with few other commands, with each `up`, and with all.

    A try takes many seconds, and one of these most often saves a dozen.
    """
    path, file = difference.subject.removeprefix("./"), str(difference.path)
    services = {step[1] for step in steps if step[0] == "service"}
    service = set(steps[-1]) & services if difference.service == COMMAND else {difference.service}
    others = services - service if service else set()

    def is_related(step: Step) -> bool:
        match step:
            case ("compose" | "server", *words):
                return any(word.endswith(file) for word in words) or step[:2] in _MOVE
            case ("clone" | "create-volume" | "list", *_):
                return True
            case (verb, *_) if verb in _EDITS.get(difference.kind, ()):
                return True
            case ("service", name):
                return name not in others
            case ("mount" | "writes", _, target, *_):
                return any(f"{each}/".startswith(f"{target}/") for each in (path, file))
            case ("write" | "remove" | "move" | "tidy", *files):
                return file in files or f"{file.partition('/')[0]}/keep" in files
        return len(step) == 1

    commands = [index for index, step in enumerate(steps) if step[0] == "compose"]
    ups = [index for index in commands if "up" in steps[index]]
    return [
        [step for index, step in enumerate(steps[:-1]) if is_related(step) or index in kept] + steps[-1:]
        for kept in (ups[:1], ups, commands)
    ]


def shrink(steps: list[Step], fails: Callable[[list[Step]], bool], seconds: float) -> list[Step]:
    """The fewest steps found in about that time for which `fails` holds. The last step always stays.

    What follows the first command goes first, since commands take the time of each further try.
    """
    deadline = time.monotonic() + seconds
    kept = list(range(len(steps)))
    tried = set()

    def drop(candidates: list[int]) -> None:
        nonlocal kept
        size = len(candidates)
        while size:
            for end in range(len(candidates), 0, -size):
                rest = [index for index in kept if index not in candidates[max(0, end - size) : end]]
                if rest == kept or tuple(rest) in tried or time.monotonic() > deadline:
                    continue
                tried.add(tuple(rest))
                if fails([steps[index] for index in rest]):
                    kept = rest
            size = 0 if size == 1 else (size + 1) // 2

    first = next(index for index in kept if steps[index][0] in ("compose", "server"))
    drop(kept[first + 1 : -1])
    # With a service go all steps about it.
    for name in {step[1] for step in steps if step[0] == "service"} - set(steps[-1]):
        rest = [index for index in kept if name not in steps[index]]
        if time.monotonic() < deadline and fails([steps[index] for index in rest]):
            kept = rest
    before = None
    while before != kept:
        before = kept
        drop(kept[:-1])
    return [steps[index] for index in kept]
