"""What a user does with a service's data, and what happens to its nodes. Each act also updates the model."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any, NamedTuple
from unittest import mock

import click

from swarmlet.api import pb
from swarmlet.cli.commands.swarm import recovery
from swarmlet.cli.commands.volume.restore import restore as restore_command
from swarmlet.client.errors import CliError
from tests.sim.harness.data_histories.model import LAYOUTS, READ_VOLUMES, Backup, Model
from tests.sim.harness.data_histories.operator import RowOperator

RETRY_SECONDS = 8.0
"""Stands for the ten minutes after which a backup is retried."""
CREATE = "service create --detach --no-resolve-image --update-monitor 1s --constraint node.role==worker"
UPDATE = "service update --detach --no-resolve-image"
WAIT = "--quiet --wait-timeout 20s"
CONSTRAINT = "node.labels.db==yes"
_YEARLY = "--backup-cron '0 3 1 7 *'"
_NO_DUMP = "--backup-command '' --backup-restore-command ''"
METHODS = {
    "live": f"{_YEARLY} --backup-stop=false {_NO_DUMP}",
    "stop": f"{_YEARLY} --backup-stop {_NO_DUMP}",
    "dump": f"{_YEARLY} --backup-stop=false --backup-command dump --backup-restore-command load",
    "off": "--backup-cron off",
}

type Options = Callable[[Model], list[dict[str, Any]]]
type Perform = Callable[..., Awaitable[None]]


class Act(NamedTuple):
    options: Options
    """Returns the arguments with which the act is possible now. Repeated ones are likelier."""
    perform: Perform


ACTS: dict[str, Act] = {}


def act(options: Options) -> Callable[[Perform], Perform]:
    def register(perform: Perform) -> Perform:
        ACTS[perform.__name__] = Act(options, perform)
        return perform

    return register


def combinations(is_possible: object = True, /, **values: Iterable[object]) -> list[dict[str, Any]]:
    chosen = itertools.product(*values.values()) if is_possible else ()
    return [dict(zip(values, arguments, strict=True)) for arguments in chosen]


def _savers(model: Model) -> list[str]:
    return [service for service in model.methods if model.saved_by(service)]


def _sources(model: Model, **values: Iterable[object]) -> list[dict[str, Any]]:
    """Returns the volumes that have a backup. `back` is the number of newer backups that `--at` excludes."""
    options = combinations(volume=model.reachable, back=[0, 0, 1], **values)
    return [option for option in options if len(model.backups_of(option["volume"])) > option["back"]]


def _source(model: Model, volume: str, back: int) -> tuple[Backup, str]:
    """Returns the backup that is meant, and the flag that asks for it."""
    backup = model.backups_of(volume)[-1 - back]
    return backup, f"--at {backup.time:%Y-%m-%dT%H:%M:%SZ}" if back else ""


@act(lambda model: combinations(not model.layout, name=["unpinned", "sticky", "constraint", "reserves"]))
async def choose(operator: RowOperator, name: str) -> None:
    operator.model.choices.add(name)


@act(lambda model: combinations(not model.layout, layout=LAYOUTS, method=["live", "stop", "dump"]))
async def create(operator: RowOperator, layout: str, method: str) -> None:
    """Sets up the repository and the services, and makes their first backups."""
    model = operator.model
    model.layout, model.methods["db"] = layout, method
    model.rows = {volume: b"" for volumes in LAYOUTS[layout] for volume in volumes}
    if layout in READ_VOLUMES:
        # Nothing else keeps two services on one node.
        model.choices.discard("unpinned")
    operator.file.write_text("RESTIC_PASSWORD=one\nSWARMLET_BACKUP_PASSPHRASE=two\n")
    await operator.run(f"secret create backups {operator.file}")
    await operator.run(
        "swarm update --dispatcher-heartbeat 3s --backup-to s3:s3.invalid/db --backup-secret backups"
    )
    for node in model.workers if "constraint" in model.choices else ():
        await operator.run(f"node update --label-add db=yes {node}")
    await _create_database(operator)
    if layout in READ_VOLUMES:
        model.methods["proxy"] = "live"
        mount = f"--mount source={READ_VOLUMES[layout]},target=/files,readonly"
        await operator.run(f"{CREATE} --name proxy --pin-volumes {mount} {_YEARLY} ok:1")
    await operator.finish_act()
    await back_up(operator, "")


async def _create_database(operator: RowOperator) -> None:
    model = operator.model
    flags = [f"--replicas {len(LAYOUTS[model.layout])}", METHODS[model.methods["db"]]]
    for volume in model.replicas["db.1"]:
        flags.append("--mount source=" + volume.replace("1", "{{.Task.Slot}}") + f",target=/{volume}")
    flags += ["--pin-volumes"] * ("unpinned" not in model.choices)
    flags += ["--sticky-volumes"] * ({"unpinned", "sticky"} <= model.choices)
    flags += [f"--constraint {CONSTRAINT}"] * ("constraint" in model.choices)
    flags += [_most_of_a_node(operator)] * ("reserves" in model.choices)
    await operator.run(f"{CREATE} --name db {' '.join(flags)} ok:1")


def _most_of_a_node(operator: RowOperator) -> str:
    resources = operator.world.invariants.truth.view.nodes.get("m0").description.resources
    return f"--reserve-memory {resources.memory_bytes * 6 // 10}"


@act(lambda model: combinations(_savers(model), service=["", *_savers(model)]))
async def back_up(operator: RowOperator, service: str) -> None:
    model = operator.model
    wanted = {
        (name, volume) for name in model.methods if service in ("", name) for volume in model.saved_by(name)
    }
    model.owed |= wanted
    stops_on_paused_node = model.paused and model.methods["db"] == "stop" and service != "proxy"
    may_fail = bool(model.unreachable or stops_on_paused_node) or operator.repository.is_failing
    if await operator.run(f"backup now {service}", may_fail=may_fail):
        saved = {(backup.service, volume) for backup in operator.repository.saved for volume in backup.rows}
        operator.judge("successful backup has all volumes", wanted <= saved, wanted - saved)


@act(lambda model: combinations(service=_savers(model)))
async def fail_to_back_up(operator: RowOperator, service: str) -> None:
    operator.repository.is_failing = True
    await back_up(operator, service)


@act(lambda model: combinations(method=[name for name in METHODS if name != model.methods["db"]]))
async def set_method(operator: RowOperator, method: str) -> None:
    """Changes how the database is backed up, and tries that."""
    await operator.run(f"{UPDATE} {METHODS[method]} db")
    operator.model.methods["db"] = method
    if method != "off":
        await back_up(operator, "db")


@act(lambda model: combinations(model.layout == "reader" and model.saved_by("proxy"), by=["off", "rm"]))
async def end_proxy_backups(operator: RowOperator, by: str) -> None:
    if by == "off":
        await operator.run(f"{UPDATE} {METHODS['off']} proxy")
        operator.model.methods["proxy"] = "off"
    else:
        await operator.run("service rm proxy")
        del operator.model.methods["proxy"]


@act(lambda _: combinations(count=[1, 2, 5]))
async def set_retention(operator: RowOperator, count: int) -> None:
    await operator.run(f"swarm update --backup-keep last={count}")
    operator.model.kept_count = count


@act(lambda model: combinations(not model.lost, service=_savers(model)))
async def verify(operator: RowOperator, service: str) -> None:
    model = operator.model
    newest = {volume: model.backups_of(volume)[-1:] for volume in model.saved_by(service)}
    is_possible = all(backups and model.can_load(*backups) for backups in newest.values())
    if await operator.run(f"backup verify {service}", may_fail=not is_possible or model.may_refuse("")):
        for volume, (backup,) in newest.items():
            # It may test the service's own dump as well.
            read = operator.repository.read
            operator.judge("newest backup is chosen", backup in read, f"{volume}: {read}, not {backup}")


@act(_sources)
async def export(operator: RowOperator, volume: str, back: int) -> None:
    backup, at = _source(operator.model, volume, back)
    if await operator.run(f"backup export {at} --output {operator.file} {volume}"):
        operator.check_chosen(volume, backup)


@act(lambda model: combinations(model.layout == "one volume"))
async def export_service(operator: RowOperator) -> None:
    """Exports by the service's name. If it has saved other volumes too, the error asks for the volume's."""
    model, line = operator.model, f"backup export --output {operator.file}"
    volumes = sorted({volume for backup in model.backups if not backup.is_dump for volume in backup.rows})
    is_ambiguous = len(volumes) > 1 and not model.backups[-1].is_dump
    is_exported = await operator.run(f"{line} db", may_fail=is_ambiguous)
    if is_ambiguous and not is_exported:
        has_asked = f"name one of {', '.join(volumes)}" in operator.last_stderr
        operator.judge("command without an obstacle succeeds", has_asked, operator.last_stderr)
        is_exported = await operator.run(f"{line} data")
    if is_exported:
        operator.check_chosen("data", model.backups_of("data")[-1])


@act(lambda model: _sources(model, node=["", "", *model.workers]))
async def restore(operator: RowOperator, volume: str, back: int, node: str) -> None:
    model = operator.model
    backup, at = _source(model, volume, back)
    target = "" if node == operator.home(volume) else node
    would_split = bool(target) and len(backup.rows) < len(model.replicas["db.1"])
    may_fail = would_split or model.may_refuse(target) or not model.can_load(backup)
    line = f"volume restore {WAIT} {at} {node and '--node'} {node} {volume}"
    if await operator.run(line, may_fail=may_fail or operator.repository.is_failing):
        model.rows |= operator.check_chosen(volume, backup).rows
        _check_node(operator, volume, node)


@act(_sources)
async def fail_to_restore(operator: RowOperator, volume: str, back: int) -> None:
    operator.repository.is_failing = True
    await restore(operator, volume, back, "")


def _check_node(operator: RowOperator, volume: str, node: str) -> None:
    if node:
        operator.judge("service is on the requested node", operator.home(volume) == node, operator.running())


def _other_node(operator: RowOperator, volume: str) -> str:
    """Returns the target for a move; "" if it is full, because the user declines when the command warns."""
    node = min(set(operator.model.workers) - {operator.home(volume)})
    is_full = "reserves" in operator.model.choices and operator.world.hosts[node].engine.running_task_ids()
    return "" if is_full else node


async def _remove_former_copies(operator: RowOperator, node: str) -> None:
    """Removes the superseded copies that a move to this node would refuse to overwrite."""
    copies = operator.world.hosts[node].engine.volumes
    names = [
        name for name in operator.model.rows if name in copies and (name, node) not in operator.mounted()
    ]
    if names and node != operator.model.lost:
        await operator.run(f"volume rm --node {node} {' '.join(names)}")


@act(lambda model: combinations(len(model.workers) > 1, volume=model.reachable))
async def move(operator: RowOperator, volume: str) -> None:
    if not (node := _other_node(operator, volume)):
        return
    await _remove_former_copies(operator, node)
    if await operator.run(f"volume move {WAIT} {volume} {node}", may_fail=operator.model.may_refuse(node)):
        _check_node(operator, volume, node)


@act(lambda model: combinations(len(model.workers) > 1, volume=model.reachable, after=[0.0, 0.7, 1.5]))
async def cancel_move(operator: RowOperator, volume: str, after: float) -> None:
    if not (node := _other_node(operator, volume)):
        return
    await _remove_former_copies(operator, node)
    if await operator.run(f"volume move --detach {volume} {node}", may_fail=operator.model.may_refuse(node)):
        await asyncio.sleep(after)
        await operator.run(f"volume move --cancel {volume}", may_fail=True)


def _may_stop(model: Model) -> bool:
    """Whether the database would get its place back."""
    return model.are_nodes_active and not model.has_rival


@asynccontextmanager
async def _stopped(operator: RowOperator) -> AsyncIterator[None]:
    await operator.run("service scale --wait-timeout 20s db=0")
    await asyncio.sleep(3)
    yield
    await operator.run(f"service scale --wait-timeout 20s db={len(LAYOUTS[operator.model.layout])}")


@act(lambda model: combinations(_may_stop(model), volume=model.rows))
async def stop_and_start(operator: RowOperator, volume: str) -> None:
    """Meanwhile the volume's node becomes the busiest, so that nothing but the data leads back to it."""
    home = operator.home(volume)
    async with _stopped(operator):
        await operator.run(f"{CREATE} --name busy --replicas 2 --constraint node.hostname=={home} ok:1")
        await asyncio.sleep(1)
    await operator.run("service rm busy")


@act(lambda model: combinations(_may_stop(model) and len(model.workers) > 1, volume=model.rows))
async def move_stopped(operator: RowOperator, volume: str) -> None:
    if not (node := _other_node(operator, volume)):
        return
    await _remove_former_copies(operator, node)
    async with _stopped(operator):
        line = f"volume move {WAIT} {volume} {node}"
        has_moved = await operator.run(line, may_fail=operator.model.may_refuse(node))
        if has_moved and f"cannot run on {node}" in operator.last_stderr:
            # For a stopped service this is only a warning, which the user heeds.
            await operator.run(f"node update --label-add db=yes {node}")
            operator.model.unlabelled.discard(node)
    if has_moved:
        _check_node(operator, volume, node)


@act(lambda model: combinations(_may_stop(model) and model.saved_by("db") == list(model.rows) == ["data"]))
async def try_empty_volume(operator: RowOperator) -> None:
    """Runs the database on a new volume for as many backups as are kept, and returns to its data."""
    update = f"service update --no-resolve-image {WAIT} --mount-add target=/data,source="
    trial = f"trial{next(operator.numbers)}"
    operator.model.unused_rows[trial] = b""
    await operator.run(f"{update}{trial} db")
    for _ in range(operator.model.kept_count):
        await operator.run("backup now db")
    await operator.run(f"{update}data db")
    await back_up(operator, "")


@act(lambda model: combinations(model.are_nodes_active))
async def release(operator: RowOperator) -> None:
    await operator.run(f"service update --no-resolve-image {WAIT} --image ok:{next(operator.numbers)} db")


@act(lambda model: combinations(_may_stop(model)))
async def create_again(operator: RowOperator) -> None:
    await operator.run("service rm db")
    await asyncio.sleep(3)
    await _create_database(operator)


@act(lambda model: combinations("constraint" in model.choices and model.are_nodes_active))
async def remove_constraint(operator: RowOperator) -> None:
    await operator.run(f"{UPDATE} --constraint-rm {CONSTRAINT} db")
    operator.model.choices ^= {"constraint", "former constraint"}


@act(lambda model: combinations(model.choices & {"constraint", "former constraint"} and not model.lost))
async def remove_unused_labels(operator: RowOperator) -> None:
    model = operator.model
    needed = {node for _, node in operator.running()} if "constraint" in model.choices else set()
    for node in sorted(set(model.workers) - needed - model.unlabelled):
        await operator.run(f"node update --label-rm db {node}")
        model.unlabelled.add(node)


@act(lambda model: combinations("reserves" in model.choices and not (model.has_rival or model.lost)))
async def add_rival(operator: RowOperator) -> None:
    """Creates a service that waits for the memory which the database has reserved."""
    home = dict(operator.running())["db.1"]
    await operator.run(
        f"{CREATE} --name rival --constraint node.hostname=={home} {_most_of_a_node(operator)} ok:1"
    )
    operator.model.has_rival = True


@act(lambda model: combinations(model.are_nodes_active, volume=model.rows))
async def pause_node(operator: RowOperator, volume: str) -> None:
    operator.model.paused = operator.home(volume)
    await operator.run(f"node update --availability pause {operator.model.paused}")


@act(lambda model: combinations(model.paused))
async def activate_node(operator: RowOperator) -> None:
    await operator.run(f"node update --availability active {operator.model.paused}")
    operator.model.paused = ""


def _may_lose_node(model: Model) -> bool:
    """Whether the replicas of a lost node would wait for it, and still have their room when it returns."""
    is_promised = "unpinned" not in model.choices and not model.has_rival
    return is_promised and model.are_nodes_active and len(model.workers) > 1


@act(lambda model: combinations(_may_lose_node(model), volume=model.rows, is_backup_due=[False, True]))
async def lose_node(operator: RowOperator, volume: str, *, is_backup_due: bool) -> None:
    model = operator.model
    model.lost = operator.home(volume)
    model.unreachable = {name for name, node in operator.mounted() if node == model.lost}
    operator.world.crash(model.lost, power=True)
    await operator.until_nodes_are_known()
    if is_backup_due:
        await back_up(operator, "")


@act(lambda model: combinations(model.lost, retries=[0, 3]))
async def return_node(operator: RowOperator, retries: int) -> None:
    await asyncio.sleep(retries * RETRY_SECONDS)
    operator.world.start(operator.model.lost)
    operator.model.lost, operator.model.unreachable = "", set()
    await operator.until_nodes_are_known()


def _can_recover(model: Model) -> bool:
    newest = [model.backups_of(volume)[-1:] for volume in model.unreachable]
    has_node = any(not model.may_refuse(node) for node in model.workers)
    return bool(newest) and has_node and all(backups and model.can_load(*backups) for backups in newest)


@act(lambda model: combinations(_can_recover(model), by=["volume restore", "swarm restore"]))
async def recover(operator: RowOperator, by: str) -> None:
    """Restores all volumes of the lost node on the other."""
    model = operator.model
    newest = {volume: model.backups_of(volume)[-1] for volume in sorted(model.unreachable)}
    if by == "volume restore":
        for volume in newest:
            await operator.run(f"volume restore {WAIT} {volume}")
    else:
        await operator.run(f"node rm --force {model.lost}")
        model.workers.remove(model.lost)
        model.lost = ""
        with mock.patch.object(restore_command, "callback", _restore_lost_volumes):
            await operator.run("volume restore all")
    for volume, backup in newest.items():
        model.rows[volume] = operator.check_chosen(volume, backup).rows[volume]
    model.unreachable = set()


@click.pass_obj
def _restore_lost_volumes(options: Any, **_: object) -> None:
    """The step of `swarm restore` for volumes. Its other steps need SSH."""
    if missing := recovery._restore_volumes(options.connect(), pb.Recovery(), None, []):
        raise CliError("\n".join(missing))
