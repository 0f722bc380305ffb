"""The commands `swarmlet lab ...`: a whole cluster on one machine.

Attached to the command line by its main module. Commands import what they need when
they run, so that `swarmlet --help` stays quick.
"""

import asyncio
import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.util.plurals import counted, first_few
lazy from swarmlet.lab import cluster, power
lazy from swarmlet.lab import demo as local_demo
lazy from swarmlet.lab.cluster import Lab
lazy from swarmlet.lab.example import PUBLISHED_PORT, suggestion, suggestions_without_registry
lazy from swarmlet.lab.layout import default_directory, load
lazy from swarmlet.lab.published_ports import wait_for_ports
lazy from swarmlet.lab.vms import create, ports
lazy from swarmlet.lab.vms import demo as vm_demo
lazy from swarmlet.lab.vms.cluster import VmLab
lazy from swarmlet.lab.vms.resources import LOOPBACK, free_ports
lazy from swarmlet.util.quantities import parse_bytes

type AnyLab = Lab | VmLab

READY_TIMEOUT_SECONDS = 10.0
_MEMORY_MIB_MIN = 512
_STOPPED = "the lab is stopped; `swarmlet lab start` starts it with its services and data"


@click.group()
def lab() -> None:
    """Run a whole cluster on this machine, to try out, break and measure."""


def _directory_option(command: Callable[..., Any]) -> Callable[..., Any]:
    return click.option(
        "--dir",
        "directory",
        type=click.Path(path_type=Path, file_okay=False),
        envvar="SWARMLET_LAB_DIR",
        default=None,
        help="Where the lab lives  [default: the user's state directory; env SWARMLET_LAB_DIR]",
    )(command)


def _vm_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options --vms, --image and --memory to a command."""
    vms = click.option("--vms", is_flag=True, help="Make every node a virtual machine (needs QEMU, not root)")
    image = click.option(
        "--image",
        default="",
        metavar="FILE|URL",
        help="With --vms: the cloud image that they boot, as qcow2  [default: Debian 13's]",
    )
    memory = click.option(
        "--memory",
        "memory_mib",
        callback=_parse_memory,
        metavar="SIZE",
        help="With --vms: the memory of each machine, such as 768m or 2g  [default: 1g]",
    )
    return vms(image(memory(command)))


def _parse_memory(_ctx: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    if text is None:
        return None
    try:
        mebibytes = parse_bytes(text) >> 20
    except ValueError as error:
        raise click.BadParameter(f"{error}; give one such as 768m or 2g") from error
    if mebibytes < _MEMORY_MIB_MIN:
        raise click.BadParameter(f"a machine needs at least {_MEMORY_MIB_MIN}m")
    return mebibytes


def _check_vm_options(ctx: click.Context) -> None:
    flags = ctx.params
    for name, flag in (("image", "--image"), ("memory_mib", "--memory")):
        if flags[name] and not flags["vms"]:
            raise click.UsageError(f"{flag} applies only to virtual machines: add --vms", ctx)
    if not flags["vms"] and sys.platform != "linux":
        raise FailedPrecondition(
            f"nodes need Linux; `swarmlet lab {ctx.info_name} --vms` runs them on virtual machines"
        )
    if flags["vms"] and flags.get("hosts"):
        raise click.UsageError("--vms and --hosts are two kinds of lab: choose one", ctx)
    if flags["vms"] and flags["runtime"] == "process":
        raise click.UsageError("virtual machines run containers: leave out --runtime process", ctx)


def _interrupt_at_sigterm(ctx: click.Context) -> None:
    """Makes SIGTERM act like Ctrl-C, until the command ends."""
    previous_handler = signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    ctx.call_on_close(lambda: signal.signal(signal.SIGTERM, previous_handler))


@lab.command()
@click.option("--managers", type=int, default=3, show_default=True, help="Number of managers")
@click.option("--workers", type=int, default=0, show_default=True, help="Number of workers")
@click.option(
    "--runtime",
    type=click.Choice(["auto", "docker", "process"]),
    default="auto",
    show_default=True,
    help="How tasks run; auto: docker if an engine's containers can be reached",
)
@click.option(
    "--hosts", is_flag=True, help="Make every node a host with its own network and engine (needs root)"
)
@click.option(
    "--root",
    type=click.Path(path_type=Path),
    envvar="SWARMLET_LAB_ROOT",
    default=None,
    metavar="DIR",
    help="With --hosts: a separate Debian root file system for them, used read-only  "
    "[default: this machine's; env SWARMLET_LAB_ROOT]",
)
@_vm_options
@_directory_option
@click.pass_context
def up(
    ctx: click.Context,
    managers: int,
    workers: int,
    runtime: str,
    hosts: bool,
    root: Path | None,
    vms: bool,
    image: str,
    memory_mib: int | None,
    directory: Path | None,
) -> None:
    """Make a cluster and wait until it is ready."""
    _check_vm_options(ctx)
    _interrupt_at_sigterm(ctx)
    if not hosts:
        if ctx.get_parameter_source("root") is click.core.ParameterSource.COMMANDLINE:
            raise click.UsageError("--root applies only to hosts: add --hosts", ctx)
        root = None
    lab_directory = _lab_directory(directory)
    began = time.monotonic()
    say = partial(click.echo, err=True)
    current_lab: AnyLab
    if vms:
        current_lab = create.up(
            lab_directory, managers=managers, workers=workers, image=image, memory_mib=memory_mib, say=say
        )
    else:
        current_lab = asyncio.run(
            cluster.up(
                lab_directory,
                managers=managers,
                workers=workers,
                runtime=runtime,
                hosts=hosts,
                root=root,
                say=say,
            )
        )
    _print_next_steps(current_lab, time.monotonic() - began, directory)


@lab.command()
@_directory_option
def down(directory: Path | None) -> None:
    """Remove the cluster, with its services and data."""
    cluster.down(_lab_directory(directory))


@lab.command()
@click.option("--docker", is_flag=True, help="Configure `docker` and other clients of its API instead")
@_directory_option
def env(docker: bool, directory: Path | None) -> None:
    """Print the shell lines that point `swarmlet` at a manager that has a leader, and at this lab."""
    current_lab = _load_lab(directory)
    manager = asyncio.run(current_lab.best_manager())
    if manager is None:
        raise click.ClickException(
            _STOPPED
            if current_lab.is_stopped()
            else "no manager of the lab runs; `swarmlet lab start` starts them"
        )
    if docker:
        click.echo(f"export DOCKER_HOST=unix://{shlex.quote(str(manager.docker_socket))}")
        return
    click.echo(f"export SWARMLET_HOST={shlex.quote(manager.host)}")
    lab_directory = str(current_lab.layout.directory)
    if directory is not None and os.environ.get("SWARMLET_LAB_DIR") != lab_directory:
        # So that the `lab` commands that follow mean this one too.
        click.echo(f"export SWARMLET_LAB_DIR={shlex.quote(lab_directory)}")


@lab.command()
@click.option(
    "--format",
    "form",
    type=click.Choice(["table", "json"]),
    default="table",
    show_default=True,
    help="Format of the output",
)
@_directory_option
def status(form: str, directory: Path | None) -> None:
    """Show the nodes, also the dead ones, and the ports that lead to virtual machines."""
    current_lab = _load_lab(directory)
    nodes = asyncio.run(current_lab.statuses())
    is_stopped = all(node.state == "killed" for node in nodes)
    # The last report of a stopped lab is still there.
    forwarded = [] if is_stopped else ports.load(current_lab.layout)
    if form == "json":
        port_entries = {"ports": [vars(port) for port in forwarded]} if current_lab.layout.vms else {}
        click.echo(json.dumps({"nodes": [vars(node) for node in nodes], **port_entries}))
        return
    rows = [("NAME", "ROLE", "STATE", "ADDRESS", "HOST")]
    for node in nodes:
        role = node.role + (" (leader)" if node.leader else "")
        rows.append((node.name, role, "stopped" if is_stopped else node.state, node.address, node.host))
    _print_table(rows)
    if is_stopped:
        click.echo(f"\n{_STOPPED.capitalize()}.", err=True)
    if forwarded:
        click.echo()
        _print_table(
            [("SERVICE", "PUBLISHED", "ON THIS COMPUTER", "THROUGH"), *(port.row() for port in forwarded)]
        )


def _print_table(rows: Sequence[Sequence[str]]) -> None:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        line = "   ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        click.echo(line.rstrip())


@lab.command()
@click.argument("nodes", metavar="NODE...", nargs=-1, required=True)
@_directory_option
def kill(nodes: tuple[str, ...], directory: Path | None) -> None:
    """Power loss: daemon and tasks of the nodes die at once."""
    current_lab = _load_lab(directory)

    async def all_at_once() -> None:
        await asyncio.gather(*(current_lab.kill(name) for name in _check_node_names(current_lab, nodes)))

    asyncio.run(all_at_once())


@lab.command()
@_directory_option
def stop(directory: Path | None) -> None:
    """Stop the whole lab, and keep its services and data."""
    asyncio.run(power.stop(_load_lab(directory)))
    click.echo(f"{_STOPPED.capitalize()}.")


@lab.command()
@click.argument("node", required=False)
@click.option("--address", default="", help="New loopback address for the node, as if it had moved")
@_directory_option
def start(node: str | None, address: str, directory: Path | None) -> None:
    """Start the whole lab after a stop or a reboot, or only NODE.

    For the whole lab, waits until its published ports answer.
    """
    if node is None and address:
        raise click.UsageError("--address applies to one node: name it")
    current_lab, began = _load_lab(directory), time.monotonic()
    if node is not None:
        asyncio.run(_start_and_wait(current_lab, node, address))
        return
    ready = asyncio.run(power.start(current_lab))
    if late := asyncio.run(wait_for_ports(current_lab, ready)):
        click.echo(
            f"WARNING: the ports of {first_few(late)} do not answer yet: see `swarmlet status`", err=True
        )
    click.echo(f"{counted(len(ready), 'node')} ready in {time.monotonic() - began:.1f} s\n")
    click.echo(f'Type next:\n  eval "$(swarmlet lab env{_dir_flag(current_lab, directory)})"')
    for name in (member.name for member in current_lab.layout.nodes if member.name not in ready):
        click.echo(f"{name} is still cut off; `swarmlet lab heal {name}` connects it", err=True)


@lab.command()
@click.argument("node")
@click.option("--after", type=click.FloatRange(0), default=0, help="Seconds until the daemon starts again")
@_directory_option
def restart(node: str, after: float, directory: Path | None) -> None:
    """Restart a node's daemon in order: its tasks stay."""
    current_lab = _load_lab(directory)
    asyncio.run(current_lab.stop_daemon(node))
    time.sleep(after)
    asyncio.run(_start_and_wait(current_lab, node))


async def _start_and_wait(current_lab: AnyLab, node: str, address: str = "") -> None:
    await current_lab.start(node, address=address)
    # Without a majority it cannot become ready, however long one waits.
    if 2 * len(current_lab.live_managers()) > len(current_lab.layout.managers):
        try:
            await current_lab.wait_ready([node], timeout=READY_TIMEOUT_SECONDS * current_lab.layout.slowdown)
        except SwarmletError as error:
            click.echo(f"started; {error.message}", err=True)


def _add_node_command(name: str, text: str, act: Callable[[AnyLab, str], Awaitable[None]]) -> None:
    """Registers a `lab` subcommand that applies `act` to one node; `text` is its help."""

    @lab.command(name, help=text)
    @click.argument("node")
    @_directory_option
    def command(node: str, directory: Path | None) -> None:
        current_lab = _load_lab(directory)

        async def run() -> None:
            await act(current_lab, node)

        asyncio.run(run())


_add_node_command(
    "shutdown",
    "Shut a node down in order: its tasks move away first.",
    lambda lab, node: lab.shut_down(node),
)
_add_node_command("pause", "Freeze every process of a node.", lambda lab, node: lab.pause(node))
_add_node_command("resume", "Let a paused node continue.", lambda lab, node: lab.resume(node))
_add_node_command(
    "cut",
    "Let no packet to or from a node (needs root, except with --vms).",
    lambda lab, node: lab.cut(node),
)
_add_node_command("heal", "Undo a cut.", lambda lab, node: lab.heal(node))


@lab.command("exec", context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.argument("node")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@_directory_option
@click.pass_context
def exec_command(ctx: click.Context, node: str, command: tuple[str, ...], directory: Path | None) -> None:
    """Run a command with SWARMLET_HOST set to a node: lab exec manager2 -- swarmlet node ls

    Where nodes are hosts, it runs on the host, with DOCKER_HOST set to its engine. On a virtual
    machine it runs as root.
    """
    # With these settings, click also passes on the "--" before the command.
    command = command[1:] if command[0] == "--" else command
    if not command:
        raise click.UsageError("no command given", ctx)
    words, environment = _load_lab(directory).command_on(node, command)
    try:
        done = subprocess.run(words, env={**os.environ, **environment}, check=False)
    except OSError as error:
        raise click.ClickException(f"cannot run {command[0]}: {error.strerror}") from error
    # A shell's convention for a command that a signal ended.
    ctx.exit(done.returncode if done.returncode >= 0 else 128 - done.returncode)


@lab.group()
def image() -> None:
    """Images for the engines of a lab of hosts or virtual machines."""


@image.command("load")
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@click.option("--name", default="", help="REPOSITORY[:TAG], where the file is a root file system")
@_directory_option
def image_load(file: Path, name: str, directory: Path | None) -> None:
    """Put an image on every engine, also on those that start later.

    FILE is what `docker save` wrote, or the tar of a root file system.
    """
    _load_lab(directory).load_image(file, name)


@lab.command()
@click.argument("node")
@click.option("-f", "--follow", is_flag=True, help="Keep printing")
@click.option("-n", "--tail", type=int, default=None, help="Only this many lines from the end")
@_directory_option
def logs(node: str, follow: bool, tail: int | None, directory: Path | None) -> None:
    """Print what a node's daemon logged."""
    subprocess.run(_load_lab(directory).log_command(node, follow=follow, tail=tail), check=False)


@lab.command()
@click.option(
    "--runtime",
    type=click.Choice(["auto", "docker", "process"]),
    default="auto",
    show_default=True,
    help="Run tasks as containers or as processes",
)
@click.option("--keep", is_flag=True, help="Leave the cluster running at the end")
@_vm_options
@_directory_option
@click.pass_context
def demo(
    ctx: click.Context,
    runtime: str,
    keep: bool,
    vms: bool,
    image: str,
    memory_mib: int | None,
    directory: Path | None,
) -> None:
    """Watch a cluster keep its service up while its nodes are killed.

    It takes about a minute, and longer with --vms.
    """
    _check_vm_options(ctx)
    _interrupt_at_sigterm(ctx)
    lab_directory = directory and directory.absolute()
    if vms:
        raise SystemExit(vm_demo.run(lab_directory, image=image, memory_mib=memory_mib, keep=keep))
    raise SystemExit(asyncio.run(local_demo.run(lab_directory, runtime=runtime, keep=keep)))


def _lab_directory(directory: Path | None) -> Path:
    return (directory or default_directory()).absolute()


def _load_lab(directory: Path | None) -> AnyLab:
    layout = load(_lab_directory(directory))
    if layout.vms:
        current_lab = VmLab(layout)
        if current_lab.revive_forwarder():
            click.echo(
                "The process that forwards the lab's ports had ended, and was started again.", err=True
            )
        return current_lab
    return Lab(layout)


def _check_node_names(current_lab: AnyLab, names: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the names after checking that all are nodes, so that a typo changes none of them."""
    for name in names:
        current_lab.layout.node(name)
    return names


def _dir_flag(current_lab: AnyLab, directory: Path | None) -> str:
    """Returns " --dir PATH" for a suggested command; empty if the user gave no directory."""
    return f" --dir {shlex.quote(str(current_lab.layout.directory))}" if directory else ""


def _print_next_steps(lab: AnyLab, seconds: float, directory: Path | None) -> None:
    managers = len(lab.layout.managers)
    workers = len(lab.layout.nodes) - managers
    size = counted(managers, "manager")
    if workers:
        size += f", {counted(workers, 'worker')}"
    option = _dir_flag(lab, directory)
    click.echo(f"{size} ready in {seconds:.1f} s ({lab.layout.runtime} runtime, {lab.layout.directory})\n")
    address, port = lab.layout.nodes[-1].address, PUBLISHED_PORT
    if lab.layout.vms:
        address, port = LOOPBACK, next(free_ports(PUBLISHED_PORT))
        click.echo(f"The nodes are virtual machines. Their published ports answer at {LOOPBACK}.")
    elif lab.layout.hosts and lab.layout.runtime == "docker":
        click.echo("The engines reach no registry: `swarmlet lab image load FILE` gives them an image.")
    elif lab.layout.runtime == "docker":
        click.echo(
            "These nodes share one engine and have no overlay networks, which every stack needs:\n"
            "`swarmlet lab up --hosts` makes nodes that run stacks."
        )
    click.echo("Type next:")
    for line in (
        f'eval "$(swarmlet lab env{option})"',
        "swarmlet node ls",
        *_first_service(lab, option, address, port),
        f"swarmlet lab kill{option} {lab.layout.nodes[-1].name}",
        f"swarmlet lab stop{option}",
        f"swarmlet lab down{option}",
    ):
        click.echo(f"  {line}")


def _first_service(current_lab: AnyLab, dir_option: str, address: str, port: int) -> list[str]:
    """Returns the commands that start and call a web server; none if the lab can get no image for it."""
    layout, call = current_lab.layout, f"curl http://{address}:{port}/"
    if layout.vms or not layout.hosts or layout.runtime != "docker":
        return [f"swarmlet {shlex.join(suggestion(layout.runtime, port))}", call]
    if (suggested := suggestions_without_registry(layout.directory)) is None:
        return []
    load, create = map(shlex.join, suggested)
    return [f"swarmlet lab image load{dir_option} {load}", f"swarmlet {create}", call]
