"""Keeps the daemon small: less unused memory in glibc's allocator, and fewer unused parts of libraries.

`benchmarks.worker_memory` measures the result.
"""

from __future__ import annotations

import asyncio
import ctypes
import importlib.util
import sys
import warnings
from collections.abc import Callable

TRIM_SECONDS = 5.0
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
_OF_PYROUTE2 = {"IPRoute": "pyroute2.iproute", "IPRSocket": "pyroute2.netlink.rtnl.iprsocket"}

_libc = ctypes.CDLL(None)


def tune_allocator() -> None:
    """Limits malloc to one arena, and fixes its thresholds. Call it before threads start."""
    if not hasattr(_libc, "mallopt"):
        return
    # By default each thread has a heap of its own, for threads that allocate at once. Python's hardly do.
    _libc.mallopt(_M_ARENA_MAX, 1)
    # By default these grow with the largest block that was ever freed, such as a batch of nftables.
    # With less, a transfer spends a third of its time on getting its buffers from the kernel.
    _libc.mallopt(_M_MMAP_THRESHOLD, 4 << 20)
    _libc.mallopt(_M_TRIM_THRESHOLD, 16 << 20)


async def trim_periodically(is_allowed: Callable[[], bool]) -> None:
    """Returns free pages to the kernel, until cancelled. On a large heap that would delay the event loop."""
    while hasattr(_libc, "malloc_trim"):
        await asyncio.sleep(TRIM_SECONDS)
        if is_allowed():
            _libc.malloc_trim(0)


def skip_unused_imports() -> None:
    """Keeps unused parts of libraries from being imported.

    Call before requests and pyroute2 are imported. Saves 7 MiB.
    """
    # With this, requests guesses the encoding of texts. Engines and registries send UTF-8, its default.
    sys.modules.setdefault("charset_normalizer", None)  # type: ignore[arg-type]
    warnings.filterwarnings("ignore", "Unable to find acceptable character detection")
    if "pyroute2" not in sys.modules:
        _defer_pyroute2_init()


def _defer_pyroute2_init() -> None:
    """Makes pyroute2's `__init__` run only if a name needs it: it imports all, from SQLite to Wi-Fi."""
    spec = importlib.util.find_spec("pyroute2")
    assert spec is not None
    package = sys.modules["pyroute2"] = importlib.util.module_from_spec(spec)

    def attribute(name: str) -> object:
        if name in _OF_PYROUTE2:
            return getattr(importlib.import_module(_OF_PYROUTE2[name]), name)
        if name.startswith("__") or importlib.util.find_spec(f"pyroute2.{name}"):
            # Python then imports the submodule.
            raise AttributeError(name)
        del vars(package)["__getattr__"]
        assert spec.loader is not None
        spec.loader.exec_module(package)
        return getattr(package, name)

    vars(package)["__getattr__"] = attribute
