"""Every command against every kind of data storage, with real commands on a simulated swarm.

A new command that deploys, drains or removes gets a line in ACTS. To play every cell of the table, use
`-m "slow or not slow"`.
"""

import asyncio
import re

import pytest

from tests.sim.harness.operators.project_operator import deployed
from tests.sim.harness.runs.search import without_collection
from tests.sim.harness.story import run_story

PLACES = {
    "pinned": {"mount": "data"},
    "unpinned": {"mount": "data", "by_stack": True},
    "pinned unnamed": {},
    "unnamed": {"by_stack": True},
    "folder": {"mount": "./site", "has_files": True},
    "path": {"mount": "/srv/db"},
    "unpinned path": {"mount": "/srv/db", "by_stack": True},
}
KEPT, NOTED, WARNED, REFUSED = ".", "n", "W", "R"
"""All rows are served without a word, or after a warning; rows are lost after a warning; nothing changes."""
NOT_TRIED = "-"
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
        operator.ledger.is_loss_allowed = False

    return prepare


def again(operator):
    return operator.again()


def redeploy(**edits):
    return lambda operator: operator.again(**edits)


def lose(operator):
    return operator.lose_node()


def bring_back(operator):
    return operator.bring_back()


def with_sidecar(**edits):
    """Deploys a second service that mounts the database's source too, and may write there."""

    def step(operator):
        mounts = [f"{operator.checkout.mount}:/backup"]
        return operator.again(others={"backup": {"image": "backup:1", "volumes": mounts}}, **edits)

    return step


def with_twin(operator):
    twin = {"image": "db:1", "volumes": [f"{operator.checkout.mount}:/data"]}
    return operator.up(others={"twin": twin})


UPDATE = run("service update WAIT --no-resolve-image --image db:2 DB")
ACTIVATE = run("node update --availability active w0")
ELSEWHERE = "node.hostname!=w0"
PAUSE = given(run("node update --availability pause w0"))
FILL = given(run("service create -d --no-resolve-image --constraint node.id==w0 --reserve-cpu 3.5 hog"))
NEEDS_ROOM = {"resources": {"reservations": {"cpus": "1"}}}
ON_LABEL = "node.labels.db==true"
LABELLED = given(redeploy(constraint=ON_LABEL, image="db:2"))
STOP = given(run("service scale WAIT DB=0"))
START = run("service scale WAIT DB=1")
DOWN = given(run("stack rm shop"))
GLOBAL = {"settings": {"mode": "global"}, "constraint": ON_LABEL}
"""For the first deployment of the acts whose names begin with "global"."""
ACTS = {
    # The outcome for each of PLACES, in their order; then the steps.
    "compose up": (".......", up(image="db:2")),
    "compose up with another volume": ("RRRRRRR", up(mount="other")),
    "compose up with a new name": ("RRRRRRR", up(name="postgres")),
    "compose up with a new name and secret": (
        "RRRRRRR",
        given(run("secret update --allow-data-loss WAIT shop_password FILE")),
        up(name="postgres"),
    ),
    "compose up --remove-orphans with a new name": ("..RR..R", up("--remove-orphans", name="postgres")),
    "compose up with a constraint": ("nnnnnnn", up(constraint=ELSEWHERE), up(constraint="")),
    "compose up from a checkout without the folder": ("....R..", up(has_files=False)),
    "compose up with two replicas": ("-----RR", up(settings={"replicas": 2})),
    "compose up with two replicas of a known database": (
        "RR---RR",
        up(image="postgres:17", settings={"replicas": 2}),
    ),
    "compose down, and up": ("...W..W", run("compose -f FILE -p shop down"), again),
    "compose stop, and start": (
        "...R..R",
        run("compose -f FILE -p shop stop WAIT"),
        run("compose -f FILE -p shop start WAIT"),
    ),
    "compose restart": ("...R...", run("compose -f FILE -p shop restart WAIT")),
    "compose down --volumes": ("RRRW..W", run("compose -f FILE -p shop down --volumes"), again),
    "stack rollback": ("...R...", given(redeploy(image="db:2")), run("stack rollback WAIT shop")),
    "stack deploy": ("...WW..", deploy(image="db:2")),
    "stack deploy with start-first": (".W.WWWW", deploy(image="db:2", order="start-first")),
    "stack deploy with another volume": ("WWWWWWW", deploy(mount="other")),
    "stack deploy with a new name": ("nWWWWWW", deploy(name="postgres")),
    "stack rm, and deploy": ("...W..W", run("stack rm shop"), again),
    "service update": ("...W...", UPDATE),
    "service restart": ("...R...", run("service restart WAIT DB")),
    "service rollback": ("...W...", given(UPDATE), run("service rollback WAIT DB")),
    "service rollback to another volume": (
        "WWWWWWW",
        given(deploy(mount="other")),
        run("service rollback WAIT DB"),
    ),
    "service scale to 0 and back": ("...W..W", run("service scale WAIT DB=0"), START),
    "service rebalance": (".......", run("service rebalance DB")),
    "secret update": ("...R...", run("secret update WAIT shop_password FILE")),
    "node drain": ("nWnWnnW", run("node update --availability drain w0"), ACTIVATE),
    "node update --label-rm": (
        "nnnWnnn",
        LABELLED,
        run("node update --label-rm db w0"),
        run("node update --label-add db=true w0"),
    ),
    "node update that moves a label": (
        ".W.-..W",
        LABELLED,
        given(run("node update --label-rm db w0")),
        run("node update --label-add db=true w1"),
        run("node update --label-add db=true w0"),
    ),
    "node reboot": (".R.R..R", run("node reboot w0")),
    "node upgrade": (".......", run("node upgrade w0")),
    "node rm --uninstall": ("RRRRRRR", run("node rm --uninstall w0")),
    "node rm --force": ("nWnWnnW", run("node rm --force w0")),
    # Without a pin, a lost node's task fails over as under Docker, and no command can say so.
    "lost node": (".-.-..-", lose, bring_back, again),
    "lost node, compose up": ("n-n-nn-", lose, up(image="db:2"), bring_back, again),
    "lost node, compose down and up": (".-.-..-", lose, DOWN, given(again), bring_back, again),
    "paused node, compose up": ("nnnnnnn", PAUSE, up(image="db:2"), ACTIVATE, again),
    "paused node, service restart": ("nRnRnnR", PAUSE, run("service restart WAIT DB"), ACTIVATE, again),
    "paused node, service update": ("nWnWnnW", PAUSE, UPDATE, ACTIVATE, again),
    "full node, compose up": ("nnnnnnn", FILL, up(settings=NEEDS_ROOM), up(settings={})),
    "full node, stack deploy": ("nWnWWnW", FILL, deploy(settings=NEEDS_ROOM), deploy(settings={})),
    "global, compose up": ("..RR...", up(image="db:2")),
    "global, compose up with another constraint": ("RR--RRR", up(constraint="node.hostname==w1")),
    "global, compose up with another volume": ("RRRRRRR", up(mount="other")),
    "global, a label moves": (
        "WW--WWW",
        given(run("node update --label-rm db w0")),
        run("node update --label-add db=true w1"),
    ),
    "global, a second node gets the label": ("WW--WWW", run("node update --label-add db=true w1")),
    "global, node rm --uninstall": ("RRRRRRR", run("node rm --uninstall w0")),
    "stopped, compose up with another volume": ("RRR-RRR", LABELLED, STOP, up(mount="other")),
    "stopped, node rm --uninstall": ("RRR-RRR", LABELLED, STOP, run("node rm --uninstall w0")),
    "stopped, another constraint": (
        "nWn-WnW",
        LABELLED,
        STOP,
        run(f"service update -d --constraint-rm {ON_LABEL} --constraint-add {ELSEWHERE} DB"),
        START,
        again,
    ),
    "stopped, paused node, start": ("nWn-nn-", STOP, PAUSE, START, ACTIVATE),
    "sidecar, compose up": ("..--...", given(with_sidecar()), up(image="db:2")),
    "sidecar, compose up without the mount": ("RR--RRR", given(with_sidecar()), up(mount="")),
    "removed, compose up with a twin": ("RR---R-", DOWN, with_twin),
    "removed, compose up with another volume": ("R---RR-", DOWN, up(mount="other")),
    "removed, compose up in another folder": ("R---R.-", DOWN, up(project="store")),
    "compose up in another folder": ("-----R-", up(project="store")),
}


def cases():
    """Yields every cell of the table. In each line, all cells but one per outcome are marked as slow."""
    for line, (act, (outcomes, *_)) in enumerate(ACTS.items()):
        cells = list(zip(PLACES, outcomes, strict=True))
        # The choice rotates from line to line, so that the default tests cover every place.
        start = line % len(cells)
        default_places = {outcome: place for place, outcome in cells[start:] + cells[:start]}
        for place, outcome in cells:
            if outcome != NOT_TRIED:
                marks = [] if place == default_places[outcome] else [pytest.mark.slow]
                yield pytest.param(act, place, outcome, id=f"{act}-{place}", marks=marks)


async def play(steps, place, directory):
    async with deployed(directory, **place) as operator:
        for step in steps:
            await step(operator)
        # Longer than the delay of a restart.
        await asyncio.sleep(7)
        return verdict_of(operator), [*operator.story, *operator.world.invariants.violations]


def verdict_of(operator):
    first, ledger = operator.outcomes[0], operator.ledger
    if operator.world.invariants.violations:
        return "lost without a word"
    if first.result.status and not first.has_changed:
        is_intact = ledger.is_served() or not ledger.servers()
        return REFUSED if is_intact and WAY_OUT.search(first.result.stderr) else "failed"
    if ledger.losses:
        return WARNED
    if any(outcome.warnings for outcome in operator.outcomes):
        return NOTED
    return KEPT if ledger.is_served() and not operator.outcomes[-1].result.status else "not served"


@pytest.mark.parametrize(("act", "place", "expected"), list(cases()))
def test_a_command_keeps_the_data_or_warns_or_refuses_before_any_change(act, place, expected, tmp_path):
    files = {**PLACES[place], **(GLOBAL if act.startswith("global") else {})}

    with without_collection():
        verdict, story = run_story(lambda: play(ACTS[act][1:], files, tmp_path))

    assert verdict == expected, "\n".join(story)
