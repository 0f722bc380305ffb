"""Linux system calls that some builds of Python lack.

Python omits them if it was compiled against old kernel headers or an old C library, as conda's is. All
builds use these versions, so that the tests cover what every user runs. Each raises OSError, as `os` does.
"""

import ctypes
import os

# glibc has wrappers for these only since 2.36. The numbers are the same everywhere but on Alpha and MIPS.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_MFD_CLOEXEC = 1

_libc = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Returns a file descriptor that refers to the process, and becomes readable when it ends."""
    return _syscall(_SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, signal_number: int) -> None:
    """Sends a signal to the process that a descriptor of `pidfd_open` refers to."""
    _syscall(_SYS_PIDFD_SEND_SIGNAL, descriptor, signal_number, 0, 0)


def memfd_create(name: str) -> int:
    """Returns the descriptor of a new file in memory, which child processes do not inherit."""
    return _checked(_libc.memfd_create(name.encode(), _MFD_CLOEXEC))


def _syscall(*arguments: int) -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, arguments)))


def _checked(result: int) -> int:
    """Returns a C call's result, or raises OSError from errno if it is negative."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
