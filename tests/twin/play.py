"""Takes both sides through the steps, and judges them after each command.

Swarmlet goes first. If it refuses, and has changed nothing, Compose does not get the command either, so
the two stay comparable.
"""

import shlex
import time
from collections.abc import Iterable
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import count

from tests.twin.checkouts import Checkouts
from tests.twin.judge import COMMAND, REPLICAS, STATUS, TABLE, Difference, Judge, Outcome, View, read_table
from tests.twin.project import FILLED, Project, Step
from tests.twin.sites import HOST_FOLDER, IMAGE, Done, Engines, Sites, parse

_UP = ("compose", "up")
_NO_DATA = "has no data that can be brought"
_FINAL = (STATUS, REPLICAS)
_numbers = count(1)


@dataclass
class Finding:
    steps: list[Step]
    """Up to the command that failed."""
    differences: list[Difference]
    """All of one kind."""
    output: str

    @property
    def gist(self) -> tuple[str, str]:
        """What stays the same while the steps are shrunk."""
        return verb_of(self.steps[-1]), self.differences[0].kind

    def __str__(self) -> str:
        """A script for --replay."""
        notes = [*map(str, self.differences), *self.output.splitlines()]
        return "\n".join([*map(shlex.join, self.steps), *(f"# {note}" for note in notes)])


@dataclass
class Result:
    acts: int = 0
    findings: list[Finding] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)
    listed: list[str] = field(default_factory=list)
    """The words of the table's rows, each time that one was needed."""


def read_script(text: str) -> list[Step]:
    return [tuple(words) for line in text.splitlines() if (words := shlex.split(line, comments=True))]


def verb_of(step: Step) -> str:
    return step[3] if step[1] == "--profile" else step[1]


def play(sites: Sites, steps: list[Step]) -> Result:
    """Goes on after a finding, unless the sides no longer run the same services."""
    twins = Twins(sites)
    try:
        for number in range(1, len(steps) + 1):
            twins.take(steps[:number])
            if twins.are_apart:
                break
    finally:
        sites.remove(twins.name)
    return twins.result


class Twins:
    def __init__(self, sites: Sites) -> None:
        self.name, self.result = f"twin{next(_numbers):04}", Result()
        self.are_apart = False
        """Whether the sides can no longer be compared."""
        self._sites, self._project = sites, Project()
        self._is_moving = False
        """Whether Compose has run the project, and Swarmlet not yet."""
        self._judge = Judge(read_table(TABLE.read_text()))
        self._view: View = {}
        self._deployed: Project | None = None
        self._deployed_name = self.name
        self._plain_ups: list[Project] = []
        """What the latest commands have deployed, as long as they were all a plain `up`."""

    @cached_property
    def checkouts(self) -> Checkouts:
        return Checkouts(self._sites.directory / self.name, self.name, has_git=self._project.has_git)

    def take(self, steps: list[Step]) -> None:
        """Takes the last step."""
        match steps[-1]:
            case ("compose", "rollback"):
                # Compose's user goes back to the previous commit, which is the same only after two `up`.
                if len(self._plain_ups) >= 2 and self._plain_ups[-2].services != self._plain_ups[-1].services:
                    self._command(steps)
            case ("compose", "import"):
                self._import(steps)
            case ("compose", *_):
                self._command(steps)
            case ("server", *words):
                self.commit()
                self._on_server(("compose", *words))
                self._is_moving = True
            case ("clone", *flags):
                self.commit()
                self.checkouts.clone(is_shallow=flags == ["shallow"])
            case ("switch",):
                self.commit()
                self.checkouts.switch()
            case ("tidy", path):
                self.commit()
                self.checkouts.tidy(path)
            case ("rename-folder",):
                if not self._view:
                    # For Swarmlet it is a new project, which has only what this checkout has.
                    self.commit(needed=["*"])
                    self.checkouts.rename(f"{self.checkouts.laptop.name}x")
            case ("create-volume", *places):
                self._sites.create_volume(f"{self.name}-external", is_for_swarm=places != ["server"])
            case step:
                self._project.edit(step)

    def commit(self, needed: Iterable[str] = ()) -> None:
        """Writes the edits into the current checkout, which also gets the `needed` ignored files."""
        if any(service.image == FILLED for service in self._project.services.values()):
            self._sites.load_filled_image(self.name)
        # What `files` lists is deployed as the checkout has it, so the team builds or copies it first.
        needed = {*needed, ".env", *self._project.listed("files")}
        self.checkouts.commit(self._project.render(self.name, IMAGE, HOST_FOLDER), needed)

    def _on_server(self, step: Step) -> Done:
        self.checkouts.pull(self._project.listed("data"))
        return self._sites.compose(self._for_compose(step)[1:], self.checkouts.server)

    def _import(self, steps: list[Step]) -> None:
        """The server lacks the latest edits. With the next command it pulls them, and goes on as before."""
        if not self._is_moving or self._view:
            return
        self.result.acts += 1
        self.commit()
        seen = self._sites.server.view(self.name)
        self._sites.compose(["--profile", "tools", "stop"], self.checkouts.server)
        done = self._sites.import_project(self.checkouts.laptop)
        output = done.stdout + done.stderr
        if done.returncode == 0 or _NO_DATA in done.stderr:
            self._judge.note_import(output, seen)
        elif _is_refusal(done):
            self._note_refusal(steps[-1], done)
        else:
            crash = Difference(COMMAND, "status", "0", "a crash")
            self.result.findings.append(Finding(steps, [crash], _labelled("swarmlet", output)))
            self.are_apart = True

    def _command(self, steps: list[Step]) -> None:
        step, verb, sites = steps[-1], verb_of(steps[-1]), self._sites
        self.result.acts += 1
        self.commit()
        state, since = sites.state(self.name), time.time()
        ours = sites.swarmlet(self._for_swarmlet(step), self.checkouts.laptop)
        our_result = self._result(step, ours, sites.swarm, since)
        before, self._view = self._view, sites.swarm.view(self.name)
        if _is_refusal(ours) and self._view == before and sites.state(self.name) == state:
            self._note_refusal(step, ours)
            return

        if verb == "rollback":
            self._project = deepcopy(self._plain_ups[-2])
            self.commit()
        since = time.time()
        theirs = self._on_server(step)
        their_result = self._result(step, theirs, sites.server, since)
        outcome = Outcome(
            verb,
            ours.stdout + ours.stderr,
            compose=sites.server.view(self.name) | their_result,
            swarmlet={**self._view, **our_result},
            before=before,
            started=self._started(step),
            pulled=self.checkouts.pulled,
            checkout=self._offered(),
            mirrored=self._project.mirrored(),
        )
        if self._judge.findings(outcome):
            # Only now all programs have surely started, and written into the folders that they share.
            self._view = sites.swarm.view(self.name)
            compose = sites.server.view(self.name) | their_result
            outcome = replace(outcome, compose=compose, swarmlet={**self._view, **our_result})
        self._record(steps, outcome, theirs)
        if verb in ("up", "rollback") and ours.returncode == 0:
            self._is_moving = False
            self._deployed, self._deployed_name = deepcopy(self._project), self.checkouts.laptop.name
        is_plain = step == _UP and ours.returncode == 0
        self._plain_ups = [*self._plain_ups, deepcopy(self._project)] if is_plain else []

    def _offered(self) -> dict[str, str]:
        """What services should get from the current checkout, as they would show it."""
        files = self.checkouts.on_laptop(self._project.listed("data"))
        return parse("\n".join(f"./{path}:{text.splitlines()[0]}" for path, text in files.items()))

    def _note_refusal(self, step: Step, done: Done) -> None:
        self.result.refusals.append(f"{shlex.join(step)}: {' '.join(done.stderr.splitlines()[-2:])}")
        self._plain_ups = []
        self.are_apart = self._is_moving
        self.checkouts.complete()
        if verb_of(step) == "up" and self._deployed:
            # The owner takes the edit back, or every later `up` would be refused too.
            self._project = deepcopy(self._deployed)
            self.checkouts.rename(self._deployed_name)

    def _record(self, steps: list[Step], outcome: Outcome, theirs: Done) -> None:
        found = self._judge.findings(outcome)
        said = _labelled("swarmlet", outcome.output)
        if theirs.returncode:
            said += _labelled("compose", theirs.stderr)
        kinds = sorted({each.kind for each in found})
        # What else differs then is a consequence.
        for kind in [each for each in _FINAL if each in kinds][:1] or kinds:
            self.result.findings.append(Finding(steps, [each for each in found if each.kind == kind], said))
        self.are_apart = any(kind in _FINAL for kind in kinds)
        self.result.listed += [row.words for row in self._judge.accept(outcome)]

    def _result(self, step: Step, done: Done, engines: Engines, since: float) -> dict[tuple[str, str], str]:
        """What the command itself shows. Only a program's status is compared as a number."""
        seen = parse(done.stdout) if verb_of(step) in ("run", "exec") else {}
        seen["status"] = str(done.returncode) if seen or not done.returncode else "a failure"
        if "Traceback" in done.stderr:
            seen["status"] = "a crash"
        if verb_of(step) in ("down", "stop") and self._deployed:
            times = engines.stops(self.name, since, time.time())
            pairs = sorted(self._deployed.dependencies() & self._project.dependencies())
            early = [
                f"{need} before {name}"
                for name, need in pairs
                if (need, "kill") in times and times.get((name, "die"), 0) > times[need, "kill"]
            ]
            seen["order"] = ", ".join(early) or "right"
        return {(COMMAND, subject): value for subject, value in seen.items()}

    def _started(self, step: Step) -> set[str]:
        services = self._project.services
        if verb_of(step) not in ("up", "start", "restart", "rollback"):
            return set()
        enabled = {name for name in services if "--profile" in step or "profiles" not in services[name].keys}
        return services.keys() & step or enabled

    def _for_swarmlet(self, step: Step) -> list[str]:
        # At a terminal it would ask instead.
        return self._with_paths([*step, "--allow-data-loss"] if "--volumes" in step else step)

    def _for_compose(self, step: Step) -> list[str]:
        words = list(_UP if step[1] == "rollback" else step)
        if "up" in words:
            words.insert(words.index("up") + 1, "--detach")
            words.insert(words.index("up") + 1, "--build")
        return self._with_paths(words)

    def _with_paths(self, words: Iterable[str]) -> list[str]:
        """The step of `cp` has the content of a file, and a path relative to the mounts."""
        match list(words):
            case ["compose", "cp", content, destination]:
                file = self._sites.directory / self.name / "copied"
                file.write_text(f"{content}\n")
                return ["compose", "cp", str(file), destination.replace(":", f":/{self.name}/")]
            case others:
                return others


def _is_refusal(done: Done) -> bool:
    """Whether it ended with an error of its own: that of a program, or a crash, is none."""
    has_run = "/etc/image:" in done.stdout
    return done.returncode != 0 and bool(done.stderr) and "Traceback" not in done.stderr and not has_run


def _labelled(label: str, output: str) -> str:
    lines = (line for line in output.splitlines() if line and not parse(line))
    return "".join(f"{label}: {line}\n" for line in lines)
