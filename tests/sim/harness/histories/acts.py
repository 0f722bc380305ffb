"""The acts of a history. Each says with which arguments it is possible now, and what its aim is."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

from swarmlet.api import pb
from tests.sim.harness.histories.operator import SHARED_NETWORK, STACK, WAIT_SECONDS, HistoryOperator
from tests.sim.harness.histories.settings import (
    BAD,
    BAD_SERVERS,
    GOOD,
    MIGRATION,
    PORT,
    PROXY,
    SECRET,
    SEED,
    TRAITS,
    Settings,
    is_good,
)

LABELLED = "node.labels.zone==a"
CONSTRAINTS = (LABELLED, "node.hostname!=w1")
BAD_BEGINNINGS = {f"{quality}_at_first": quality for quality in ("crash", "badstart", "sick")}
"""The choices that make the first revision of `web` a bad one."""
EXTRAS = (
    *BAD_BEGINNINGS,
    "constraint",
    "port",
    "secret",
    "api",
    "dependency",
    "migration",
    "global_migration",
    "retried_migration",
    "seed",
    "backend",
    "neighbour",
)
"""What the first deployment may have, beside the traits of `web`."""
QUALITIES = (GOOD, GOOD, GOOD, *BAD)

type Perform = Callable[..., Awaitable[None]]
type Values = Iterable[Any] | Callable[[HistoryOperator], Iterable[Any]]


@dataclass(frozen=True)
class Act:
    perform: Perform
    is_possible: Callable[[HistoryOperator], object]
    arguments: dict[str, Values]

    def options(self, operator: HistoryOperator) -> list[dict[str, Any]]:
        """Returns all arguments with which the act is possible now. Likelier ones are repeated."""
        if not self.is_possible(operator):
            return []
        values = [given(operator) if callable(given) else given for given in self.arguments.values()]
        return [dict(zip(self.arguments, chosen, strict=True)) for chosen in itertools.product(*values)]


ACTS: dict[str, Act] = {}


def act(
    is_possible: Callable[[HistoryOperator], object], **arguments: Values
) -> Callable[[Perform], Perform]:
    """Registers an act under the name of its function, with the values that each argument can have."""

    def register(perform: Perform) -> Perform:
        ACTS[perform.__name__] = Act(perform, is_possible, arguments)
        return perform

    return register


def _is_new(operator: HistoryOperator) -> bool:
    return not operator.files


def _exists(operator: HistoryOperator) -> bool:
    return operator.main in operator.services


def _main(operator: HistoryOperator) -> Settings:
    return operator.services[operator.main].settings


def _is_server(operator: HistoryOperator) -> bool:
    return _exists(operator) and not _main(operator).is_job


def _has_files(operator: HistoryOperator) -> bool:
    return operator.tool != "service"


def _is_project(operator: HistoryOperator) -> bool:
    return operator.tool == "compose" and _is_server(operator)


def _ways(operator: HistoryOperator) -> list[str]:
    return ["hand"] + ["file"] * 2 * _has_files(operator)


def _toggled(values: tuple[str, ...], value: str) -> tuple[str, ...]:
    return tuple(sorted(set(values) ^ {value}))


def _image(operator: HistoryOperator, quality: str) -> dict[str, str]:
    return {"image": operator.build(quality)} if quality else {}


# ---- the first deployment


def _open_choices(operator: HistoryOperator) -> list[str]:
    excluded = {name for chosen in operator.choices & TRAITS.keys() for name in TRAITS[chosen].excludes}
    fitting = [name for name, trait in TRAITS.items() if operator.choices.isdisjoint(trait.excludes)]
    return [name for name in (*fitting, *EXTRAS) if name not in excluded]


@act(_is_new, name=_open_choices)
async def choose(operator: HistoryOperator, name: str) -> None:
    operator.choices.add(name)


@act(_is_new, tool=("service", "compose", "stack"), replicas=(1, 2, 3))
async def create(operator: HistoryOperator, tool: str, replicas: int) -> None:
    operator.tool, choices = tool, operator.choices
    if "secret" in choices:
        await operator.prepare(f"secret create {SECRET} {operator.new_secret()}")
    if "route" in choices:
        # The simulation has no router that could start.
        await operator.prepare("swarm update --router-constraint-add node.hostname==none")
    traits = frozenset(name for name in choices & TRAITS.keys() if TRAITS[name].flags or tool != "service")
    web = Settings("", secret=operator.secret, traits=traits)
    chosen = (
        bad for name, bad in BAD_BEGINNINGS.items() if name in choices and (bad in BAD or not web.is_job)
    )
    web = operator.files["web"] = replace(
        web,
        image=operator.build(next(chosen, GOOD)),
        replicas=0 if web.is_global else replicas,
        constraints=(LABELLED,) * ("constraint" in choices),
        has_port="port" in choices and not web.is_job,
    )
    if web.has("uploads"):
        # Only a service with one replica is the single writer of its volume.
        web = operator.files["web"] = replace(web, replicas=1)
    if tool == "service":
        line = f"service create WAIT --name web {web.create_flags()} {web.image}"
        await operator.command("update", line, {"web": [web]})
        return
    if not web.is_job:
        await _add_other_services(operator)
    await operator.change("file", "web")


async def _add_other_services(operator: HistoryOperator) -> None:
    choices, files = operator.choices, operator.files
    if choices & {"api", "dependency", "backend", "neighbour"}:
        files["api"] = Settings(operator.build(GOOD), networks=("backend",) * ("backend" in choices))
        operator.needs["web"] = {"api"} if "dependency" in choices else set()
    if "neighbour" in choices:
        await operator.prepare(f"network create -d overlay {SHARED_NETWORK}")
        theirs = Settings(
            operator.build(GOOD), constraints=("node.role==manager",), networks=(SHARED_NETWORK,)
        )
        await operator.prepare(f"compose -f {operator.write(dict.fromkeys(files, theirs), {})} -p other up")
        for key, settings in files.items():
            files[key] = replace(settings, networks=_toggled(settings.networks, SHARED_NETWORK))
    if choices & {"migration", "global_migration", "retried_migration"}:
        replicas, mode = (0, "global_job") if "global_migration" in choices else (1, "job")
        operator.needs["api" if "api" in files else "web"] = {MIGRATION}
        traits = frozenset([mode, *["on_failure"] * ("retried_migration" in choices)])
        files[MIGRATION] = Settings(operator.build(GOOD), replicas, ("node.hostname==w0",), traits=traits)
    if "seed" in choices:
        operator.needs.setdefault("web", set()).add(SEED)
        files[SEED] = Settings(operator.build(GOOD), traits=frozenset(["runs_once"]))


# ---- releases and other changes


def _qualities(operator: HistoryOperator) -> list[str]:
    if _main(operator).is_job:
        return list(QUALITIES)
    return [*QUALITIES, GOOD, GOOD, *BAD_SERVERS, "exit0"]


@act(_exists, quality=_qualities, by=_ways)
async def release(operator: HistoryOperator, quality: str, by: str) -> None:
    await operator.change(by, operator.main, image=operator.build(quality))


@act(
    _has_files,
    key=lambda operator: sorted(operator.files.keys() - {operator.main, SEED, PROXY}),
    quality=QUALITIES,
    main=("", GOOD),
)
async def release_other(operator: HistoryOperator, key: str, quality: str, main: str) -> None:
    operator.files[key] = replace(operator.files[key], image=operator.build(quality))
    await operator.change("file", operator.main, **_image(operator, main))


@act(lambda operator: SEED in operator.files)
async def release_seed(operator: HistoryOperator) -> None:
    await release_other(operator, SEED, GOOD, GOOD)


@act(lambda operator: MIGRATION in operator.files)
async def break_migration(operator: HistoryOperator) -> None:
    await release_other(operator, MIGRATION, "crash", GOOD)


@act(
    lambda operator: _is_project(operator) and not _main(operator).is_global,
    quality=("", GOOD, GOOD, "crash"),
)
async def add_replica(operator: HistoryOperator, quality: str) -> None:
    replicas = operator.files[operator.main].replicas + 1
    await operator.change("file", operator.main, replicas=replicas, **_image(operator, quality))


def _is_at_full_strength(operator: HistoryOperator) -> bool:
    if not _is_server(operator):
        return False
    service, now = operator.services[operator.main], operator.record.before
    is_complete = now.has_room(service.settings) and len(service.serving) == now.placeable(service.settings)
    return service.is_settled and is_complete and bool(service.serving)


@act(
    lambda operator: _is_at_full_strength(operator) and not _main(operator).has("pre_start"),
    quality=(GOOD, "crash"),
)
async def overtaken_release(operator: HistoryOperator, quality: str) -> None:
    """A colleague releases another image during the wait. That release is the act's aim."""
    name, record = operator.name(operator.main), operator.record
    line = f"service update --wait-timeout {WAIT_SECONDS}s --image {operator.build(quality)} {name}"
    aim = replace(_main(operator), image=operator.build(GOOD))
    record.kind, record.aims, record.is_detached = "update", {operator.main: [aim]}, True
    waiting = asyncio.ensure_future(operator.run(line))
    await asyncio.sleep(1)
    await operator.release_as_colleague(name, aim.image)
    record.overtaken_status = await waiting
    record.at_exit, operator.repeat = operator.look(), None


@act(
    lambda operator: (
        _is_at_full_strength(operator)
        and _main(operator).has_port
        and _main(operator) == operator.files[operator.main]
    ),
    quality=(GOOD, "crash"),
)
async def add_proxy(operator: HistoryOperator, quality: str) -> None:
    """A release gives the published port to a new service."""
    operator.files[PROXY] = Settings(operator.build(quality), has_port=True)
    await operator.change("file", operator.main, has_port=False)


@act(_is_project, recreate=(False, True, True))
async def deploy_one(operator: HistoryOperator, recreate: bool) -> None:
    """Deploys the same files again, but only for the main service."""
    operator.repeat = None
    await operator.deploy(operator.main, "--force-recreate" * recreate)


@act(_is_project, quality=(GOOD, "crash"))
async def smoke_test(operator: HistoryOperator, quality: str) -> None:
    """Runs a one-off service of the files, and removes it. That is no deployment."""
    smoke = Settings(operator.build(quality), traits=frozenset(["runs_once", "profile"]))
    compose = f"compose -f {operator.write(operator.files | {'smoke': smoke}, operator.needs)} -p {STACK}"
    await operator.run(f"{compose} up --wait-timeout {WAIT_SECONDS}s smoke")
    await operator.prepare(f"{compose} down smoke")


@act(_has_files)
async def redeploy(operator: HistoryOperator) -> None:
    await operator.change("file", operator.main)


@act(lambda operator: _exists(operator) and operator.repeat and operator.has_failed, has_label=(False, True))
async def retry(operator: HistoryOperator, has_label: bool) -> None:
    """Repeats a failed command. A CI job may give each attempt a label of its own."""
    await operator.repeat(**({"label": f"build-{next(operator.numbers)}"} if has_label else {}))


@act(lambda operator: _exists(operator) and not _main(operator).has("job", "global_job", "cron"), by=_ways)
async def label_service(operator: HistoryOperator, by: str) -> None:
    await operator.change(by, operator.main, label=f"build-{next(operator.numbers)}")


@act(_exists, constraint=(LABELLED, *CONSTRAINTS), by=_ways)
async def toggle_constraint(operator: HistoryOperator, constraint: str, by: str) -> None:
    await operator.change(by, operator.main, constraints=_toggled(_main(operator).constraints, constraint))


@act(_is_server, quality=("", GOOD, *BAD), by=_ways)
async def toggle_port(operator: HistoryOperator, quality: str, by: str) -> None:
    await operator.change(
        by, operator.main, has_port=not _main(operator).has_port, **_image(operator, quality)
    )


@act(lambda operator: _has_files(operator) and _is_server(operator), quality=("", GOOD, *BAD))
async def toggle_network(operator: HistoryOperator, quality: str) -> None:
    networks = _toggled(_main(operator).networks, "backend")
    await operator.change("file", operator.main, networks=networks, **_image(operator, quality))


@act(lambda operator: "api" in operator.files, quality=("", GOOD))
async def toggle_dependency(operator: HistoryOperator, quality: str) -> None:
    operator.needs[operator.main] ^= {"api"}
    await operator.change("file", operator.main, **_image(operator, quality))


@act(lambda operator: _has_files(operator) and _is_server(operator), quality=("", GOOD, *BAD))
async def rename(operator: HistoryOperator, quality: str) -> None:
    old, new = operator.main, "site" if operator.main == "web" else "web"
    operator.main, operator.files[new] = new, operator.files.pop(old)
    operator.needs[new] = operator.needs.pop(old, set())
    await operator.change("file", new, **_image(operator, quality))


@act(lambda operator: _exists(operator) and operator.secret)
async def rotate_secret(operator: HistoryOperator) -> None:
    path = operator.new_secret()
    users = {key: service.settings for key, service in operator.services.items() if service.settings.secret}
    aims = {key: [replace(settings, secret=operator.secret)] for key, settings in users.items()}
    await operator.command("rotate", f"secret update WAIT {SECRET} {path}", aims)


async def _on_main(operator: HistoryOperator, kind: str, words: str, *aims: Settings) -> None:
    await operator.command(
        kind, f"service {words} WAIT {operator.name(operator.main)}", {operator.main: list(aims)}
    )


@act(_is_server)
async def restart(operator: HistoryOperator) -> None:
    await _on_main(operator, "restart", "restart", _main(operator))


@act(lambda operator: _exists(operator) and operator.services[operator.main].is_paused)
async def resume(operator: HistoryOperator) -> None:
    await _on_main(operator, "update", "update", _main(operator))


@act(lambda operator: _exists(operator) and operator.services[operator.main].state == "held")
async def promote(operator: HistoryOperator) -> None:
    await _on_main(operator, "promote", "promote", _main(operator))


@act(
    lambda operator: _exists(operator) and not _main(operator).is_global,
    replicas=lambda operator: sorted({0, 1, 2, 3, 4} - {_main(operator).replicas}),
)
async def scale(operator: HistoryOperator, replicas: int) -> None:
    line = f"service scale WAIT {operator.name(operator.main)}={replicas}"
    await operator.command("scale", line, {operator.main: [replace(_main(operator), replicas=replicas)]})


@act(lambda operator: _is_project(operator) and _main(operator).replicas)
async def stop(operator: HistoryOperator) -> None:
    key, settings = operator.main, _main(operator)
    operator.past.services[key].stopped_replicas = settings.replicas
    await operator.command(
        "scale", f"compose -p {STACK} stop WAIT {key}", {key: [replace(settings, replicas=0)]}
    )


@act(lambda operator: _is_project(operator) and operator.past.services[operator.main].stopped_replicas)
async def start(operator: HistoryOperator) -> None:
    key = operator.main
    aim = replace(_main(operator), replicas=operator.past.services[key].stopped_replicas)
    await operator.command("scale", f"compose -p {STACK} start WAIT {key}", {key: [aim]})


@act(
    lambda operator: (
        _is_project(operator)
        and _is_at_full_strength(operator)
        and _main(operator).has("no_restart", "on_failure")
    )
)
async def start_exited(operator: HistoryOperator) -> None:
    """All containers end in a way that their policy does not restart, and the user starts the service."""
    key, settings = operator.main, _main(operator)
    operator.note(f"all containers of {key} exit")
    for run in operator.services[key].running:
        operator.world.hosts[run.node].engine.end_task(run.task.id, int(settings.has("no_restart")))
    await asyncio.sleep(3)
    await operator.command("restart", f"compose -p {STACK} start WAIT {key}", {key: [settings]})


@act(_is_project, key=lambda operator: ["", *operator.services])
async def down(operator: HistoryOperator, key: str) -> None:
    """Removes a service with its dependents, or the whole project."""
    aims: dict[str, list[Settings]] = {}
    for name in operator.services:
        if key in ("", name, *operator.past.dependencies(name)):
            aims[name] = []
    await operator.command("remove", f"compose -p {STACK} down {key}", aims)


# ---- rollbacks


@act(lambda operator: _exists(operator) and operator.past.services[operator.main].previous)
async def rollback(operator: HistoryOperator) -> None:
    operator.repeat = None
    await _on_main(operator, "rollback", "rollback", *operator.past.services[operator.main].previous)


def _good_revisions(operator: HistoryOperator) -> list[int]:
    """Returns the numbers of the earlier revisions with a good image, newest first."""
    *earlier, _ = operator.past.services[operator.main].revisions.items()
    return [number for number, settings in reversed(earlier) if is_good(settings.image)]


@act(_exists, back=lambda operator: range(len(_good_revisions(operator)))[:3])
async def rollback_to(operator: HistoryOperator, back: int) -> None:
    number = _good_revisions(operator)[back]
    target = operator.past.services[operator.main].revisions[number]

    async def run(**_: str) -> None:
        aim = replace(target, replicas=_main(operator).replicas)
        await _on_main(operator, "rollback_to", f"rollback --to {number}", aim)

    operator.repeat = run
    await run()


@act(
    # A project's rollback leaves out what runs once.
    lambda operator: _has_files(operator) and operator.choices.isdisjoint(("one_shot", "job", "global_job")),
    steps=lambda operator: [n for n in (1, 1, 2) if n < len(operator.past.deployments)],
    force=(False, True),
)
async def rollback_stack(operator: HistoryOperator, steps: int, force: bool) -> None:
    operator.repeat = lambda **_: rollback_stack(operator, steps, force)
    targets: dict[str, list[Settings]] = {}
    for deployment in operator.past.deployments[-steps:]:
        targets = deployment | targets
    targets = {key: old + operator.past.services[key].restored_before(old) for key, old in targets.items()}
    aims = {
        key: [replace(target, replicas=service.settings.replicas) for target in targets[key]]
        for key, service in operator.services.items()
        if targets.get(key) and key not in (MIGRATION, SEED)
    }
    operator.record.undone, operator.record.steps = set(targets), steps
    operator.record.may_be_refused = operator.past.may_refuse_rollback(aims, force=force)
    words = f"compose -p {STACK} rollback" if operator.tool == "compose" else f"stack rollback {STACK}"
    line = f"{words} WAIT --steps {steps}" + " --force" * force
    await operator.command("rollback_stack", line, aims)
    # An added service that has the port is in the way. The user removes it only if the error says so.
    removal = f"service rm {operator.name(PROXY)}"
    if operator.has_failed and f'run "swarmlet {removal}"' in operator.stderr:
        await operator.prepare(removal)
        await operator.command("rollback_stack", line, aims | {PROXY: []})


# ---- nodes, containers and other users


def _nodes(operator: HistoryOperator) -> list[str]:
    """Returns all nodes, and once more for each container of the main service."""
    return [
        *operator.world.hosts,
        *(container.node for container in operator.services[operator.main].running),
    ]


def _inactive_nodes(operator: HistoryOperator) -> list[str]:
    nodes = operator.record.before.nodes
    return sorted(
        name for name, node in nodes.items() if node.spec.availability != pb.NODE_AVAILABILITY_ACTIVE
    )


@act(
    lambda operator: _exists(operator) and len(_inactive_nodes(operator)) < 2,
    node=_nodes,
    availability=("drain", "drain", "pause"),
)
async def deactivate_node(operator: HistoryOperator, node: str, availability: str) -> None:
    await operator.prepare(f"node update --availability {availability} {node}")


@act(_inactive_nodes, node=_inactive_nodes)
async def activate_node(operator: HistoryOperator, node: str) -> None:
    await operator.prepare(f"node update --availability active {node}")


@act(_exists, node=lambda operator: [*_nodes(operator), *["all"] * 4])
async def toggle_node_label(operator: HistoryOperator, node: str) -> None:
    """Takes the label from those of the nodes that have it, or else gives it to them."""
    names = [name for name in operator.world.hosts if node in (name, "all")]
    labelled = [name for name in names if operator.look().nodes[name].spec.labels.get("zone") == "a"]
    for name in labelled or names:
        await operator.prepare(
            f"node update {'--label-rm zone' if labelled else '--label-add zone=a'} {name}"
        )


@act(
    lambda operator: _exists(operator) and not operator.record.before.lost,
    node=lambda operator: [name for name in _nodes(operator) if name not in operator.world.manager_names],
)
async def lose_node(operator: HistoryOperator, node: str) -> None:
    operator.note(f"{node} loses its power")
    operator.world.crash(node, power=True)


@act(
    lambda operator: (
        _exists(operator) and len(operator.world.managers()) == 3 and not operator.record.before.lost
    )
)
async def lose_leader(operator: HistoryOperator) -> None:
    await lose_node(operator, operator.world.leader().address)
    await operator.world.until(lambda: operator.world.leader() is not None, WAIT_SECONDS)


@act(lambda operator: operator.record.before.lost)
async def return_node(operator: HistoryOperator) -> None:
    operator.note("the lost node returns")
    operator.world.heal()


@act(lambda operator: _is_server(operator) and operator.services[operator.main].serving, exit_code=(0, 0, 1))
async def end_container(operator: HistoryOperator, exit_code: int) -> None:
    container = operator.services[operator.main].serving[0]
    operator.note(f"{container} exits with {exit_code}")
    operator.world.hosts[container.node].engine.end_task(container.task.id, exit_code)


@act(lambda operator: _is_server(operator) and "m0" not in operator.record.before.lost)
async def toggle_host_program(operator: HistoryOperator) -> None:
    proxy = operator.world.hosts["m0"].daemon.proxy
    proxy.blocked_port = 0 if proxy.blocked_port else PORT
    operator.note(f"a program on m0 {'takes' if proxy.blocked_port else 'releases'} port {PORT}")


@act(_is_server)
async def toggle_rival(operator: HistoryOperator) -> None:
    """Somebody tries to publish the port with another service, or removes that service."""
    if operator.look().has_rival:
        await operator.prepare("service rm rival")
    else:
        await operator.run(f"service create -d --name rival --replicas 0 -p {PORT}:80 {operator.build(GOOD)}")


@act(_exists)
async def outage(operator: HistoryOperator) -> None:
    """Lets all starts fail until the command of the present act has ended."""
    operator.note("new containers fail during the next command")
    operator.record.has_outage = True
    for host in operator.world.hosts.values():
        host.engine.has_outage = True


@act(_exists)
async def wait(operator: HistoryOperator) -> None:
    operator.note("a minute passes")
    await asyncio.sleep(60)
