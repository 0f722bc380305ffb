"""Every act against every place where data lives, with real commands on a simulated swarm.

A new command that deploys, drains or removes gets a line in ACTS.
"""

from __future__ import annotations

import asyncio
import random
import re

import pytest

from tests.sim.clock import run_virtually
from tests.sim.clusterruns import exceptions_are_violations
from tests.sim.clusterworld import ClusterWorld
from tests.sim.ledger import DatabaseEngine
from tests.sim.project_operator import ProjectOperator
from tests.sim.search import without_collection

PLACES = {
    "pinned": {"mount": "data"},
    "unpinned": {"mount": "data", "by_stack": True},
    "pinned unnamed": {},
    "unnamed": {"by_stack": True},
    "folder": {"mount": "./site", "has_files": True},
    "path": {"mount": "/srv/db"},
}
KEPT, NOTED, WARNED, REFUSED = ".", "n", "W", "R"
"""All rows are served without a word, or after a warning; rows are lost after a warning; nothing changes."""
WAY_OUT = re.compile(r" --\w|x-swarmlet")


def up(*flags, **edits):
    return lambda operator: operator.up(*flags, **edits)


def deploy(*flags, **edits):
    return lambda operator: operator.deploy(*flags, **edits)


def run(line):
    return lambda operator: operator.command(line)


def given(step):
    """What this step prints or loses does not count."""

    async def prepare(operator):
        operator.ledger.is_loss_allowed = True
        await step(operator)
        operator.outcomes.clear()
        operator.ledger.losses.clear()

    return prepare


def again(operator):
    return operator.again()


UPDATE = run("service update WAIT --no-resolve-image --image db:2 DB")
ACTIVATE = run("node update --availability active w0")
ELSEWHERE = "node.hostname!=w0"
ACTS = {
    # The outcome for each of PLACES, in their order; then the steps.
    "compose up": ("......", up(image="db:2")),
    "compose up with another volume": ("RRRRRR", up(mount="other")),
    "compose up with a new name": ("RRRRRR", up(name="postgres")),
    "compose up with a new name and secret": (
        "RRRRRR",
        given(run("secret update --allow-data-loss WAIT shop_password FILE")),
        up(name="postgres"),
    ),
    "compose up --remove-orphans with a new name": ("..RR.R", up("--remove-orphans", name="postgres")),
    "compose up with a constraint": ("nnnnnR", up(constraint=ELSEWHERE), up(constraint="")),
    "compose up from a checkout without the folder": ("....R.", up(has_files=False)),
    "compose down, and up": ("...W.W", run("compose -f FILE -p shop down"), again),
    "compose stop, and start": (
        "...R.R",
        run("compose -f FILE -p shop stop WAIT"),
        run("compose -f FILE -p shop start WAIT"),
    ),
    "compose restart": ("...R..", run("compose -f FILE -p shop restart WAIT")),
    "compose down --volumes": ("RRRW.W", run("compose -f FILE -p shop down --volumes"), again),
    "stack rollback": (
        "...R..",
        given(lambda o: o.deploy(image="db:2") if o.by_stack else o.up(image="db:2")),
        run("stack rollback WAIT shop"),
    ),
    "stack deploy": ("..WWW.", deploy(image="db:2")),
    "stack deploy with start-first": (".WWWWW", deploy(image="db:2", order="start-first")),
    "stack deploy with another volume": ("WWWWWW", deploy(mount="other")),
    "stack deploy with a new name": ("WWWWWW", deploy(name="postgres")),
    "stack rm, and deploy": ("...W.W", run("stack rm shop"), again),
    "service update": ("...W..", UPDATE),
    "service restart": ("...R..", run("service restart WAIT DB")),
    "service rollback": ("...W..", given(UPDATE), run("service rollback WAIT DB")),
    "service rollback to another volume": (
        "WWWWWW",
        given(deploy(mount="other")),
        run("service rollback WAIT DB"),
    ),
    "service scale to 0 and back": ("...W.W", run("service scale WAIT DB=0"), run("service scale WAIT DB=1")),
    "service rebalance": ("......", run("service rebalance DB")),
    "secret update": ("...R..", run("secret update WAIT shop_password FILE")),
    "node drain": ("nWnWnW", run("node update --availability drain w0"), ACTIVATE),
    "node update --label-rm": (
        "nnnWnn",
        given(lambda operator: operator.again(constraint="node.labels.db==true", image="db:2")),
        run("node update --label-rm db w0"),
        run("node update --label-add db=true w0"),
    ),
    "node reboot": (".R.R.R", run("node reboot w0")),
    "node upgrade": ("......", run("node upgrade w0")),
    "node rm --uninstall": ("RRRRRR", run("node rm --uninstall w0")),
    "node rm --force": ("nWnWnW", run("node rm --force w0")),
}


async def play(steps, place, directory):
    world = ClusterWorld(
        0, managers=1, workers=2, heartbeat_seconds=0.5, election_seconds=1.5, new_engine=DatabaseEngine
    )
    with exceptions_are_violations(world):
        operator = ProjectOperator(world, directory, random.Random(0))
        try:
            await world.form()
            await operator.start(**place)
            assert operator.ledger.is_served(), "\n".join(operator.story)
            for step in steps:
                await step(operator)
            # Longer than the delay of a restart.
            await asyncio.sleep(7)
            return verdict_of(operator), [*operator.story, *world.invariants.violations]
        finally:
            operator.close()


def verdict_of(operator):
    first, ledger = operator.outcomes[0], operator.ledger
    if operator.world.invariants.violations:
        return "lost without a word"
    if first.result.status and not first.has_changed:
        return REFUSED if ledger.is_served() and WAY_OUT.search(first.result.stderr) else "failed"
    if ledger.losses:
        return WARNED
    if any(outcome.warnings for outcome in operator.outcomes):
        return NOTED
    return KEPT if ledger.is_served() and not operator.outcomes[-1].result.status else "not served"


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("act", ACTS)
def test_an_act_keeps_the_data_or_says_so_before_any_change(act, place, tmp_path):
    expected, *steps = ACTS[act]

    with without_collection():
        verdict, story = run_virtually(lambda: play(steps, PLACES[place], tmp_path))

    assert verdict == expected[list(PLACES).index(place)], "\n".join(story)
