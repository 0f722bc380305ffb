"""The backends of a lab: all nodes on this machine, or each on a host of its own.

`Lab` does the same to nodes through both classes. On the machine, a node is a daemon on a loopback
address, and shares the engine with others; as a host, it has its own namespaces and engine. Neither
holds state: running processes are found each time by the markers of `layout`. Blocking; `Lab` calls
them in threads.
"""

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmlet.lab import containers, engines, hosts, images, partitions, processes, rootfs
from swarmlet.lab import layout as layouts
from swarmlet.lab.hostinit import Service
from swarmlet.lab.layout import Layout, NodeLayout
from swarmlet.runtime.engine_address import engine_url
from swarmlet.util.directory_lock import locked

_CUT_FILE = "cut"


class SharedMachine:
    def __init__(self, layout: Layout) -> None:
        self._layout = layout

    def prepare(self) -> None:
        """Creates what all nodes share, if it is missing. Here, that is the machine itself."""

    def engine_url(self, node: NodeLayout) -> str:
        """The address of the node's engine, if it uses one."""
        return engine_url(self._layout.engine_url)

    def pids(self, node: NodeLayout) -> frozenset[int]:
        """Every live process of the node."""
        group = partitions.group_path(self._layout.id, node.name)
        return processes.marked(node.marker) | (processes.members(group) if group else frozenset())

    def is_fully_running(self, node: NodeLayout, daemons: frozenset[int]) -> bool:
        """Whether all of the node's processes run; `daemons` are the pids of its daemon."""
        return bool(daemons)

    def spawn(
        self, node: NodeLayout, command: list[str], environment: Mapping[str, str]
    ) -> subprocess.Popen[bytes] | None:
        """Starts the node with this command of its daemon.

        Returns a process that exits if the node fails to start; None if there is no such process.
        """
        group = partitions.make_group(self._layout.id, node.name)
        return processes.spawn(command, log=node.log, environment=environment, group=group)

    def kill(self, node: NodeLayout) -> None:
        """Simulates a power loss: daemon and tasks die at once."""
        # The daemon first: it must not see its containers die.
        processes.kill_all(lambda: self.pids(node))
        if self._has_containers(node):
            containers.kill(self.engine_url(node), node.present_id())

    def stop_containers(self, node: NodeLayout) -> None:
        """Stops the node's containers gracefully, unless its own engine does that when it stops."""
        if self._has_containers(node):
            containers.stop(self.engine_url(node), node.present_id())

    def pause(self, node: NodeLayout) -> None:
        processes.stop_all(lambda: self.pids(node))
        if self._has_containers(node):
            containers.pause(self.engine_url(node), node.present_id())

    def resume(self, node: NodeLayout) -> None:
        if self._has_containers(node):
            containers.unpause(self.engine_url(node), node.present_id())
        processes.send(self.pids(node), signal.SIGCONT)

    def cut(self, node: NodeLayout, daemons: frozenset[int]) -> None:
        """Cuts the node and its containers off the network; `daemons` are the pids of its daemon."""
        partitions.require_cut()
        addresses = (
            containers.addresses(self.engine_url(node), node.present_id())
            if self._has_containers(node)
            else []
        )
        index = self._layout.nodes.index(node) + 1
        partitions.cut(self._layout.id, node.name, index, addresses, daemons)

    def heal(self, node: NodeLayout) -> None:
        """Ends the node's network partition."""
        partitions.heal(self._layout.id, node.name)

    def cut_nodes(self) -> frozenset[str]:
        """Returns the names of the nodes that are cut off the network."""
        return partitions.cut_nodes(self._layout.id)

    def enter(self, node: NodeLayout, command: Sequence[str]) -> list[str]:
        """The command line that runs `command` where the node's daemon runs."""
        return list(command)

    def _has_containers(self, node: NodeLayout) -> bool:
        return self._layout.runtime == "docker" and bool(node.node_id)


class SeparateHosts:
    """The same operations as `SharedMachine`, for nodes that are hosts.

    A cut host stays cut while it is off: a file in its directory records the cut.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout

    def prepare(self) -> None:
        """Starts the network switch between the hosts, unless it or a host is running."""
        # After `lab stop` or a reboot, several nodes may start at once.
        with locked(self._layout.directory):
            if self._switch_pids() or any(map(self._init_pids, self._layout.nodes)):
                return
            # The kernel is slow to remove the link of a switch that was killed.
            hosts.remove_link(machine_link(self._layout.id))
            environment = {**os.environ, layouts.LAB_VARIABLE: str(self._layout.directory)}
            environment[layouts.NODE_VARIABLE] = str(self._layout.directory / layouts.SWITCH)
            hosts.start_switch(
                environment,
                log=self._layout.directory / f"{layouts.SWITCH}.log",
                machine_link=machine_link(self._layout.id),
                network=str(layouts.network_of_hosts(self._layout)),
            )

    def engine_url(self, node: NodeLayout) -> str:
        return self._host(node).engine_url

    def pids(self, node: NodeLayout) -> frozenset[int]:
        marked = processes.marked(node.marker)
        # Processes in containers do not have the marker.
        return marked | processes.descendants(marked)

    def is_fully_running(self, node: NodeLayout, daemons: frozenset[int]) -> bool:
        return bool(daemons) and (
            not self._has_engines or engines.engine_responds(self._host(node).engine_socket)
        )

    def spawn(
        self, node: NodeLayout, command: list[str], environment: Mapping[str, str]
    ) -> subprocess.Popen[bytes] | None:
        """Boots the node's host. If it is running, restarts its missing services and returns None."""
        host = self._host(node)
        if running := self._init_pids(node):
            if any(processes.is_stopped(pid) for pid in running):
                raise FailedPrecondition(
                    f"{node.name} is paused; `swarmlet lab resume {node.name}` resumes it"
                )
            processes.send(running, signal.SIGHUP)
            if self._has_engines:
                hosts.await_engine(host)
            return None
        processes.remove_matching_groups(host.group)
        daemon = Service("daemon", command, socket=str(node.socket), log=str(node.log))
        # In the order of the init scripts. The node's sockets lie in its directory, in place of /run.
        at = command.index("daemon")
        sockets_command = [*command[:at], "system", "sockets", *command[at + 1 :]]
        sockets = Service("sockets", sockets_command, socket="", log=str(node.log))
        for path in node.directory.glob("swarmlet*.sock*"):
            path.rmdir() if path.is_dir() else path.unlink()
        return hosts.boot(
            host,
            self._switch_pid(),
            environment,
            log=node.log,
            images=self._layout.directory / images.DIRECTORY,
            before_engine=[sockets] if self._has_engines else [],
            services=[daemon],
            plugged=not (node.directory / _CUT_FILE).exists(),
            root=self._layout.root,
            engine=self._has_engines,
        )

    def kill(self, node: NodeLayout) -> None:
        """Simulates a power loss of the node's host."""
        # Unplugged first: without power, a machine sends nothing, but the kernel would close its connections.
        for switch in self._switch_pids():
            hosts.unplug(node.name, switch)
        hosts.power_off(self._init_pids(node))
        # Processes that were started on the host from outside, or wait for its end.
        processes.kill_all(lambda: processes.marked(node.marker))
        processes.remove_matching_groups(self._host(node).group)

    def stop_containers(self, node: NodeLayout) -> None:
        pass

    def pause(self, node: NodeLayout) -> None:
        processes.stop_all(lambda: self.pids(node))

    def resume(self, node: NodeLayout) -> None:
        processes.send(self.pids(node), signal.SIGCONT)

    def cut(self, node: NodeLayout, daemons: frozenset[int]) -> None:
        """Cuts the host off the network, also for its later boots."""
        (node.directory / _CUT_FILE).touch()
        if self._init_pids(node):
            hosts.set_port(self._switch_pid(), node.name, "down")

    def heal(self, node: NodeLayout) -> None:
        """Reconnects the host to the network."""
        (node.directory / _CUT_FILE).unlink(missing_ok=True)
        if self._init_pids(node):
            hosts.set_port(self._switch_pid(), node.name, "up")

    def cut_nodes(self) -> frozenset[str]:
        return frozenset(node.name for node in self._layout.nodes if (node.directory / _CUT_FILE).exists())

    def enter(self, node: NodeLayout, command: Sequence[str]) -> list[str]:
        """Returns the command line that runs `command` on the node's host. Raises FailedPrecondition."""
        for pid in self._init_pids(node):
            return hosts.inside(pid, node.directory, command, root=self._layout.root is not None)
        raise FailedPrecondition(f"{node.name} is not running; `swarmlet lab start {node.name}` starts it")

    def load_images(self) -> None:
        """Loads missing images into every running engine. Raises Unavailable with the engines' refusals."""
        directory = self._layout.directory / images.DIRECTORY
        errors: list[str] = []
        for node in self._layout.nodes:
            host = self._host(node)
            if self._init_pids(node):
                load_errors = engines.load_missing(host.engine_socket, directory, host.directory)
                errors += [f"{node.name}: {error}" for error in load_errors]
        if errors:
            raise Unavailable("\n".join(errors))

    @property
    def _has_engines(self) -> bool:
        return self._layout.runtime == "docker"

    def _host(self, node: NodeLayout) -> hosts.Host:
        group = f"{group_prefix(self._layout.id)}{node.name}"
        return hosts.Host(node.name, node.address, node.directory, group)

    def _init_pids(self, node: NodeLayout) -> frozenset[int]:
        return hosts.first_processes(processes.marked(node.marker))

    def _switch_pids(self) -> frozenset[int]:
        return processes.marked(layouts.node_marker(self._layout.directory / layouts.SWITCH))

    def _switch_pid(self) -> int:
        for pid in self._switch_pids():
            return pid
        raise FailedPrecondition(
            "the lab's switch is gone, and its hosts cannot reach each other; "
            "run `swarmlet lab stop`, and then `swarmlet lab start`"
        )


def runtime_of_hosts(runtime: str, root: Path | None = None) -> str:
    """The runtime on hosts: containers if the hosts have engines, unless another one is requested.

    Raises InvalidArgument or FailedPrecondition, or the errors of `hosts.require`, when it is not
    possible.
    """
    if runtime not in ("auto", "docker", "process"):
        raise InvalidArgument(f"unknown runtime {runtime!r}; there are auto, docker and process")
    hosts.require(engine=root is None and runtime != "process")
    if root is None:
        return "process" if runtime == "process" else "docker"
    has_engine = rootfs.has_engine(root)
    if runtime == "docker" and not has_engine:
        raise FailedPrecondition(
            f"{root} has no Docker Engine: `chroot {root} apt-get install docker.io iptables` adds one, "
            "and without --runtime docker tasks are programs"
        )
    return "docker" if has_engine and runtime != "process" else "process"


def machine_link(lab_id: str) -> str:
    """Returns the name of the network interface that connects this machine to the lab's switch."""
    return f"swl-{lab_id}"


def group_prefix(lab_id: str) -> str:
    """The prefix of the control groups of hosts' containers."""
    return f"swarmlet-host-{lab_id}-"


def clear_hosts(directory: Path) -> None:
    """Removes all of a lab's hosts, found by markers and names alone."""
    if os.geteuid() != 0:
        return
    lab_id = layouts.lab_id(directory)
    hosts.remove_link(machine_link(lab_id))
    hosts.power_off(hosts.first_processes(processes.marked(layouts.lab_marker(directory))))
    processes.remove_groups(group_prefix(lab_id))


def traces_of_hosts(directory: Path) -> list[str]:
    """Lists the control groups and the network interface that remain of the lab's hosts."""
    lab_id = layouts.lab_id(directory)
    traces = [str(group) for group in processes.groups(group_prefix(lab_id))]
    with contextlib.suppress(OSError):
        if Path("/sys/class/net", machine_link(lab_id)).exists():
            traces.append(f"interface {machine_link(lab_id)}")
    return traces
