"""Checks that a dry run names exactly what deploying then changes, for a stack and random edits of it.

For other stacks than the project's own: `python -m tests.unit.stack.exactness DIRECTORY [SEEDS]`. The
directory has the stacks as NUMBER-NAME.yml. The files that one refers to are in files-NUMBER/, with its
variables in vars.env.
"""

import random
import re
import shlex
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from swarmlet.api import pb
from swarmlet.api.docker_json import to_docker
from swarmlet.api.errors import SwarmletError
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.taskstate import is_desired_up
from swarmlet.compose.convert import Stack, convert
from swarmlet.compose.output import write
from swarmlet.compose.project import Source, read
from swarmlet.compose.validation import validate
from swarmlet.rules.routes.router import ROUTER_NAME
from swarmlet.stack.preview import NEW_VERSION, PreviewedChange
from tests.builders import GIB, a_config, a_network, a_node, a_secret
from tests.unit.stack.random_edits import edit
from tests.unit.stack.swarm import Swarm

EDITS_PER_SEED = 4
_LABEL = re.compile(r"node\.labels\.(\S+?)\s*==\s*([^\s'\"]+)")


def check_stack(file: Path, variables: Mapping[str, str], seed: int) -> Counter[str]:
    """Asserts that previews match deployments of a file and its edits; returns comparison counts."""
    rng, counts = random.Random(f"{file.parent.name}/{file.name}/{seed}"), Counter[str]()
    project = read([Source(str(file), file.read_text())], variables, file.parent, Path.read_bytes)
    text = write(project, interpolated=True)
    salts: dict[str, bytes] = {}

    def stack_of(text: str) -> Stack:
        def read_file(path: Path) -> bytes:
            return path.read_bytes() + salts.get(str(path), b"")

        project = read([Source(str(file), text)], variables, file.parent, read_file)
        stack = convert(project, "shop")
        validate(project, stack)
        return stack

    with Swarm(*_prerequisites(text)) as swarm:
        is_settled = _compare(swarm, stack_of(text), counts)
        for _ in range(EDITS_PER_SEED if is_settled else 0):
            document = yaml.safe_load(text)
            edits = [edit(document, salts, rng) for _ in range(rng.randint(1, 3))]
            edited = yaml.safe_dump(document)
            try:
                stack = stack_of(edited)
                swarm.preview(stack)
            except SwarmletError:
                counts["refused edits"] += 1
                continue
            text = edited
            try:
                if not _compare(swarm, stack, counts):
                    break
            except AssertionError as error:
                error.add_note(f"{file}, seed {seed}, after {edits}")
                raise
    return counts


def _prerequisites(text: str) -> list[Any]:
    """Returns the nodes and the external networks, secrets and configs that the stack needs."""
    labels = dict(_LABEL.findall(text))
    roles = (pb.NODE_ROLE_MANAGER, pb.NODE_ROLE_WORKER, pb.NODE_ROLE_WORKER)
    found: list[Any] = [
        a_node(f"node{n}", cpus=32, memory=32 * GIB, labels=labels, role=role) for n, role in enumerate(roles)
    ]
    for node in found:
        node.description.engine.runtime = "docker"
        node.description.feature_level = FEATURE_LEVEL
        node.description.volumes.is_complete = True
    document = yaml.safe_load(text)
    builders = {
        "networks": lambda name: a_network(name, scope="swarm"),
        "secrets": a_secret,
        "configs": a_config,
    }
    for part, build in builders.items():
        declared = {key: entry or {} for key, entry in document.get(part, {}).items()}
        found += map(
            build, {entry.get("name", key) for key, entry in declared.items() if entry.get("external")}
        )
    return found


def _compare(swarm: Swarm, stack: Stack, counts: Counter[str]) -> bool:
    """Asserts that the preview matches the deployment. Returns False if unplaced tasks stall an update."""
    changes = swarm.preview(stack).changes
    before, tasks_before = _specs(swarm), _wanted(swarm)
    known = {task.id for task in swarm.view.tasks}
    swarm.deploy(stack)
    after, tasks_after = _specs(swarm), _wanted(swarm)

    actions = {
        key: "create" if key not in before else "remove" if key not in after else "update"
        for key in before | after
        if before.get(key) != after.get(key)
    }
    assert {(change.kind, change.name): change.action for change in changes} == actions
    is_settled, planned = True, set()
    for change in changes:
        if change.action == "update":
            key = change.kind, change.name
            _compare_settings(change, to_docker(before[key]), to_docker(after[key]))
            counts["settings"] += len(change.settings)
        if change.kind == "service":
            planned.add(change.name)
            old, new = (tasks.get(change.name, set()) for tasks in (tasks_before, tasks_after))
            is_settled &= _compare_tasks(swarm, change, old, new, counts)
    steps = [task for task in swarm.view.tasks if task.one_off and task.id not in known]
    assert {task.service_name for task in steps} == {
        change.name for change in changes if change.tasks and change.tasks.pre_start_steps
    }
    for name in tasks_before.keys() - planned - {ROUTER_NAME}:
        assert tasks_before[name] == tasks_after[name], name
    again = swarm.preview(stack).changes
    assert [change.name for change in again if is_settled or change.action != "resume"] == []
    counts.update(plans=1, changes=len(changes))
    return is_settled


def _specs(swarm: Swarm) -> dict[tuple[str, str], Any]:
    view = swarm.view
    files = [stored for table in (view.secrets, view.configs) for stored in table if not stored.replaced_by]
    networks = [network for network in view.networks if not network.spec.ingress]
    return {
        (
            "router" if stored.spec.name == ROUTER_NAME else type(stored).__name__.lower(),
            stored.spec.name,
        ): stored.spec
        for stored in (*view.services, *networks, *files)
    }


def _wanted(swarm: Swarm) -> dict[str, set[str]]:
    return {s.spec.name: {task.id for task in swarm.wanted(s.spec.name)} for s in swarm.view.services}


def _compare_settings(change: PreviewedChange, before: Any, after: Any) -> None:
    """Asserts that the previewed settings are exactly those that differ in the stored JSON."""
    differing = dict(_differing(before, after, ""))
    named = {re.split(r"[\[ ]", setting.path)[0] for setting in change.settings} | (
        {"Data"} if change.lines else set()
    )
    for path in differing:
        assert any(f"{path}.".startswith(f"{name}.") for name in named), (change.name, path, named)
    for name in named:
        assert any(f"{path}.".startswith(f"{name}.") for path in differing), (change.name, name, differing)
    for setting in change.settings:
        if setting.path in differing and not setting.is_hidden:
            assert (setting.old, setting.new) == differing[setting.path], (change.name, setting)
        elif isinstance(setting.new, str) and setting.new != NEW_VERSION and ".Networks[" not in setting.path:
            assert repr(setting.new)[1:-1] in repr(after), (change.name, setting)


def _differing(before: Any, after: Any, path: str) -> Any:
    if before == after:
        return
    if isinstance(before or after, dict):
        before, after = before or {}, after or {}
        for key in before | after:
            yield from _differing(before.get(key), after.get(key), f"{path}.{key}" if path else key)
    else:
        yield path, (before, after)


def _compare_tasks(
    swarm: Swarm, change: PreviewedChange, old: set[str], new: set[str], counts: Counter[str]
) -> bool:
    tasks = change.tasks
    assert tasks is not None and change.unplaced is not None
    service = swarm.view.services.by_name(change.name)
    is_paused = service is not None and service.update_status.state not in (
        pb.UPDATE_STATE_NONE,
        pb.UPDATE_STATE_COMPLETED,
    )
    predicted = sum(group.tasks for group in change.unplaced)
    counts["unplaced tasks"] += predicted
    if is_paused:
        assert predicted, (change.name, service.update_status)
        return False
    waiting = [t for t in swarm.tasks(change.name) if is_desired_up(t) and t.status.err] if service else []
    assert predicted == len(waiting), (change.name, change.unplaced, [task.status for task in waiting])
    assert {group.reason for group in change.unplaced if group.tasks} == {task.status.err for task in waiting}
    assert {task.id for task in (*tasks.replaced, *tasks.removed)} == old - new, change.name
    assert len(tasks.replaced) + len(tasks.created) == len(new - old), change.name
    counts["replaced tasks"] += len(tasks.replaced)
    return True


def main() -> None:
    directory, seeds = Path(sys.argv[1]), int(sys.argv[2]) if sys.argv[2:] else 10
    total = Counter[str]()
    for file in sorted(directory.glob("*.yml")):
        with tempfile.TemporaryDirectory() as folder:
            companions = file.with_name(f"files-{file.stem.partition('-')[0]}")
            copy = Path(folder) / file.stem
            shutil.copytree(companions, copy) if companions.is_dir() else copy.mkdir()
            shutil.copy(file, copy)
            lines = (copy / "vars.env").read_text() if (copy / "vars.env").exists() else ""
            variables = dict(word.split("=", 1) for word in shlex.split(lines, comments=True))
            counts = sum((check_stack(copy / file.name, variables, seed) for seed in range(seeds)), Counter())
        sys.stdout.write(f"{file.stem}: {dict(counts)}\n")
        total += counts
    sys.stdout.write(f"all exact: {dict(total)}\n")


if __name__ == "__main__":
    main()
