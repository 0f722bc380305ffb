"""Every command of several steps is killed after each of its writes, and frozen before each.

The default run takes one write in the middle of some commands; `-m slow` takes all writes of all.
"""

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import pytest
import yaml

from swarmlet.cli.commandtree import command_infos
from tests.sim.harness.operators.interruptions import KILLED, Trial, trial
from tests.sim.harness.world.clock import run_virtually
from tests.unit.compose.up.temporary_projects import commit, git

GONE_SECONDS = 35
"""After this time, the swarm must know that a command has died."""


def compose(release, words):
    return f"compose --project-directory DIR/{release} -p shop {words}"


def up(release, words=""):
    return compose(release, f"up --pull never {words}")


def deploy(release):
    return f"stack deploy --resolve-image never --prune -c DIR/{release}/stack.yaml shop"


def write_releases(directory):
    """web waits for db. The first release has a further service, and each has a file that git ignores."""
    for release in "123":
        common = {
            "image": "ok:1",
            "environment": {"V": release},
            "deploy": {"update_config": {"monitor": "1s"}},
        }
        waits = {"depends_on": {"db": {"condition": "service_healthy"}}}
        services = {
            "db": {**common, "volumes": ["data:/data"], "healthcheck": {"test": ["CMD", "true"]}},
            "web": {**common, **waits, "volumes": ["uploads:/uploads"], "secrets": ["key"]},
            **({"old": common} if release == "1" else {}),
        }
        content = {
            "services": services,
            "secrets": {"key": {"file": "key"}},
            "volumes": {"data": {}, "uploads": {}},
        }
        files = {"key": release, "stack.yaml": yaml.safe_dump(content), ".gitignore": "local.conf"}
        services["web"]["volumes"].append("./conf:/conf:ro")
        (folder := directory / release).mkdir()
        (folder / "conf").mkdir()
        git(folder, "init")
        commit(folder, {**files, "compose.yaml": yaml.safe_dump(content), "conf/web.conf": release})
        (folder / "conf/local.conf").write_text("only here")
    inspected = [
        {"Spec": {"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": "ok:1"}}}} for name in "ab"
    ]
    (directory / "docker.json").write_text(json.dumps(inspected))


async def lose_w2(swarm):
    """w0 has got its address."""
    await swarm.succeed("node update --label-add disk=ssd w2")
    swarm.addresses["w0"] = "w2"
    swarm.world.crash("w2")
    await asyncio.sleep(30)


@dataclass(frozen=True)
class Case:
    line: str
    rival: str = ""
    """The same line, if empty."""
    before: Sequence[str | Callable[[Trial], Awaitable[None]]] = ()


WEB = "service create --name web --replicas 3 --no-resolve-image ok:1"
CASES = {
    "stack deploy": Case(deploy(2), deploy(3), [deploy(1)]),
    "stack deploy, first": Case(deploy(1), "stack rm shop"),
    "stack rollback": Case("stack rollback shop", deploy(1), [deploy(2), deploy(3)]),
    "stack rm": Case("stack rm shop", deploy(3), [deploy(2)]),
    "compose up": Case(up(2, "--remove-orphans"), up(3), [up(1)]),
    "compose rollback": Case(compose(3, "rollback"), up(1), [up(2), up(3)]),
    "compose down": Case(compose(2, "down"), up(3), [up(2)]),
    "compose down, volumes": Case(
        compose(2, "down --volumes --allow-data-loss"), up(3, "--allow-data-loss"), [up(2)]
    ),
    "compose down, named": Case(
        compose(1, "down -v --allow-data-loss db"), up(3, "--allow-data-loss"), [up(1)]
    ),
    "compose stop": Case(compose(2, "stop"), compose(2, "start"), [up(2)]),
    "compose start": Case(compose(2, "start"), compose(2, "stop"), [up(2), compose(2, "stop")]),
    "compose restart": Case(compose(2, "restart"), up(3), [up(2)]),
    "compose import": Case(compose(2, "import --node w0 ssh://old")),
    "swarm import": Case("swarm import DIR/docker.json"),
    "node add": Case("node add root@w0", before=[lose_w2]),
    "node upgrade": Case("node upgrade w0 w1", before=[WEB]),
    "node reboot": Case("node reboot w0 w1", before=[WEB]),
}

ONE_STEP = {
    "": "completion daemon events info inspect manual status version",
    "backup": "check export ls now verify",
    "certificate": "add inspect ls renew rm sign",
    "compose": "build config cp exec logs ls ps pull",
    "config": "create inspect ls rm",
    "context": "create ls rm use",
    "dashboard": "open",
    "dashboard token": "create ls rm",
    "image": "ls push",
    "network": "create diagnose inspect ls prune rm",
    "node": "demote inspect ls promote ps update",
    "route": "ls",
    "secret": "create inspect ls rm",
    "service": "attach create exec history inspect logs ls promote ps rebalance "
    "restart rm rollback run scale stats update wait",
    "service hook": "create ls rm",
    "stack": "config history logs ls ps services wait",
    "swarm": "ca join join-token leave resume unlock unlock-key update",
    "system": "backup bundle check df events info install prune repair restore uninstall",
    "volume": "claim export import inspect ls move release restore rm",
}
"""By group, the commands that make at most one change for each argument, or whose steps a daemon drives."""

WITHOUT_RECORD = {
    "compose run": "it starts missing services, and must not overtake a deployment",
    "config update": "it belongs to no stack; a second run updates the remaining services",
    "secret update": "likewise",
    "node rm": "with --uninstall, the node's entry goes last, and tells a second run what is left",
    "swarm init": "there is no swarm yet",
    "swarm restore": "Cluster.recovery is its record",
}


def test_every_command_has_an_interruption_test_or_is_listed_as_needing_no_command_record():
    infos = command_infos()
    commands = {each.path for each in infos} - {each.above for each in infos}
    single = {f"{group} {name}".strip() for group, names in ONE_STEP.items() for name in names.split()}
    known = {*single, *WITHOUT_RECORD, *(name.partition(",")[0] for name in CASES)}

    assert {each.removeprefix("swarmlet ") for each in commands if " lab " not in each} == known


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    path = tmp_path_factory.mktemp("releases")
    write_releases(path)
    return path


def play(directory, case, act):
    async def main():
        async with trial(directory) as swarm:
            for step in case.before:
                await (swarm.succeed(step) if isinstance(step, str) else step(swarm))
            return await act(swarm)

    return run_virtually(main)


def faults_of(directory, case, chosen):
    """Yields what goes wrong at the writes that `chosen` picks from their number."""

    async def undisturbed(swarm):
        result = await swarm.watch(case.line)
        assert result.status == 0, result
        return swarm.writes, await swarm.outcome()

    writes, expected = play(directory, case, undisturbed)
    for number in chosen(len(writes)):
        at = f"write {number} ({writes[number - 1]})"
        # After its last change, a command only waits and reports.
        if any(each != "UpdateWork" for each in writes[number:]):
            found = play(directory, case, lambda swarm, n=number: kill(swarm, case, n, expected))
            yield from (f"killed after {at}: {each}" for each in found)
        found = play(directory, case, lambda swarm, n=number: freeze(swarm, case, n))
        yield from (f"frozen before {at}: {each}" for each in found)


async def kill(swarm, case, number, expected):
    assert (await swarm.watch(case.line, kill_after=number)).status == KILLED
    faults = ["status says that all is well"] * ("All is well" in (await swarm.run("status")).stdout)
    await asyncio.sleep(GONE_SECONDS)
    status = await swarm.run("status")
    remedy = re.search('To finish it, run "swarmlet (.*)"', status.stdout)
    faults += ["status does not list it"] * (status.status != 1 or remedy is None)

    second = await swarm.run(remedy[1] if remedy else case.line)

    faults += [f"the second run fails: {second.stderr}"] * (second.status != 0)
    faults += differences("the second run leaves other", await swarm.outcome(), expected)
    return faults + await unless_well(swarm)


async def freeze(swarm, case, number):
    rivals = {}

    async def overtake():
        rivals["result"] = await swarm.run(case.rival or case.line)
        rivals["outcome"] = await swarm.outcome()

    woken = await swarm.watch(case.line, freeze_at=number, meanwhile=overtake)

    faults = [f"the rival fails: {rivals['result'].stderr}"] * (rivals["result"].status != 0)
    is_told = woken.status == 1 and re.search(r'"\w+ \w+" by .* has overtaken', woken.stderr)
    faults += [f"it does not fail as overtaken: {woken.status} {woken.stderr}"] * (not is_told)
    faults += differences("it changes the rival's", await swarm.outcome(), rivals["outcome"])
    return faults + await unless_well(swarm)


def differences(text, outcome, expected):
    return [
        f"{text} {key}: {outcome[key]}, not {expected[key]}"
        for key in expected
        if outcome[key] != expected[key]
    ]


async def unless_well(swarm):
    status = (await swarm.run("status")).stdout
    return [f"status says in the end: {status}"] * ("All is well" not in status)


@pytest.mark.parametrize("name", ["stack deploy", "compose down, volumes", "node upgrade", "node reboot"])
def test_a_command_interrupted_half_way_can_be_rerun_or_superseded(directory, name):
    faults = [*faults_of(directory, CASES[name], lambda count: [count // 2 + 1])]

    assert not faults, "\n".join(faults)


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_command_interrupted_at_each_write_can_be_rerun_or_superseded(directory, name):
    faults = [*faults_of(directory, CASES[name], lambda count: range(1, count + 1))]

    assert not faults, "\n".join(faults)
