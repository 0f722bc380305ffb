"""The client needs nothing that only Linux has: it also runs on a Mac."""

import subprocess
import sys

import grimp
import pytest

from tests.command_modules import COMMAND_MODULES

ONLY_ON_NODES = {
    "swarmlet.cli.commands.daemon": ("swarmlet.node", "swarmlet.cli.daemon_commands"),
    "swarmlet.cli.commands.install": ("swarmlet.install", "swarmlet.node.state"),
    "swarmlet.cli.commands.system.group": ("swarmlet.node.state", "swarmlet.node.backup.repair"),
    "swarmlet.cli.commands.system.sockets": ("swarmlet.node",),
    "swarmlet.cli.daemon_commands": ("swarmlet.node",),
}
"""What `daemon`, `system install`, `check`, `repair` and `sockets` import when they run."""

WITHOUT_LINUX = """
import importlib, os, re, select, signal, socket, sys, time

LINUX = '''O_PATH O_TMPFILE O_DIRECT O_NOATIME pidfd_.* P_PIDFD memfd_create MFD_.* eventfd.* splice pipe2
    setns unshare CLONE_.* sched_.etaffinity .*xattr fdatasync posix_fa.* getrandom copy_file_range .etres.id
    epoll EPOLL.* AF_NETLINK AF_PACKET NETLINK_.* SO_PEERCRED SO_MARK SO_BINDTODEVICE SOCK_CLOEXEC
    SOCK_NONBLOCK TCP_KEEPIDLE TCP_USER_TIMEOUT SIGRTMIN SIGPWR sigtimedwait sigwaitinfo
    CLOCK_BOOTTIME'''.split()
for module in (os, select, signal, socket, time):
    for name in dir(module):
        if re.fullmatch("|".join(LINUX), name):
            delattr(module, name)
for name in ("pyroute2", "uvloop", "swarmlet.network", "swarmlet.runtime", "swarmlet.agent", "swarmlet.lab"):
    sys.modules[name] = None
for name in sys.argv[1:]:
    importlib.import_module(name)
"""


@pytest.mark.integration
def test_all_modules_that_commands_import_load_on_non_linux_systems():
    graph = grimp.build_graph("swarmlet", exclude_type_checking_imports=True, cache_dir=None)
    pending = set(COMMAND_MODULES) - {
        "swarmlet.cli.daemon_commands",
        "swarmlet.cli.commands.system.sockets",
    }
    reached = set()
    while pending:
        reached.add(module := pending.pop())
        imported = graph.find_modules_directly_imported_by(module) - reached
        pending |= {name for name in imported if not name.startswith(ONLY_ON_NODES.get(module, ()))}
    assert {
        "swarmlet.stack.plan",
        "swarmlet.node.backup.file_format",
        "swarmlet.install.release.parts",
    } <= reached

    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_LINUX, *sorted(reached)], capture_output=True, text=True, check=False
    )

    assert done.returncode == 0, done.stderr
