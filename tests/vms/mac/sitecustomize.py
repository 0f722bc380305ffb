"""Takes from every Python that has this folder in its path what an 8 GB Mac with Apple silicon lacks."""

import errno
import importlib
import os
import platform
import re
import select
import signal
import socket
import sys
import sysconfig
import time
from types import SimpleNamespace

LINUX = """O_PATH O_TMPFILE O_DIRECT O_NOATIME pidfd_.* P_PIDFD memfd_create eventfd.* splice pipe2 setns
    unshare sched_.etaffinity .*xattr fdatasync posix_fa.* copy_file_range AF_NETLINK SO_PEERCRED SOCK_CLOEXEC
    TCP_KEEPIDLE TCP_USER_TIMEOUT sigtimedwait CLOCK_BOOTTIME"""


def hide(path):
    # psutil has other ways there.
    if str(path).startswith(("/proc", "/sys")) and "psutil" not in sys._getframe(2).f_globals["__name__"]:
        raise FileNotFoundError(errno.ENOENT, "not on a Mac", path)


def stat(path, real=os.stat, **options):
    hide(path)
    return real(path, **options)


def refuse(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        hide(arguments[0])
    if event == "socket.bind" and re.fullmatch(r"127\.(?!0\.0\.1$).*", str(arguments[1][0])):
        raise OSError(errno.EADDRNOTAVAIL, "not on a Mac")


def hidden_environment(_):
    raise SystemError("as psutil does for a process that is ending")


sysconfig.get_config_vars()
for module in (os, select, signal, socket, time):
    for name in filter(re.compile("|".join(LINUX.split())).fullmatch, dir(module)):
        delattr(module, name)
# As Python defines it without sched_getaffinity.
os.process_cpu_count = os.cpu_count
# These would look for a real Mac's libraries.
psutil, *_ = map(importlib.import_module, ["psutil", "shutil", "urllib.request", "uuid"])
sys.modules["pyroute2"] = None
sys.platform, platform.machine = "darwin", lambda: "arm64"
psutil.Process.environ = hidden_environment
psutil.virtual_memory = lambda: SimpleNamespace(total=8 << 30, available=1 << 30)
os.stat = stat
sys.addaudithook(refuse)
