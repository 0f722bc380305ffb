"""Keeps the daemon small: less unused memory in glibc's allocator, and fewer unused parts of libraries.

`benchmarks.worker_memory` measures the result.
"""

from __future__ import annotations

import asyncio
import ctypes
import importlib.util
import mimetypes
import os
import sys
import warnings
from collections.abc import Callable, Mapping

TRIM_SECONDS = 5.0
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
_DEFERRED_PACKAGES: Mapping[str, Mapping[str, str]] = {
    # Its `__init__` imports all that it has, from SQLite to Wi-Fi.
    "pyroute2": {"IPRoute": "pyroute2.iproute", "IPRSocket": "pyroute2.netlink.rtnl.iprsocket"},
    # The runtime uses the low-level client, not the object model on top of it.
    "docker": {"APIClient": "docker.api"},
    # pyroute2 imports `unittest.mock`, which needs no test runner.
    "unittest": {},
}
"""Packages whose `__init__` imports much that a daemon never uses; for each, where the used names are."""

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

    Call before they are imported. Saves 9 MiB.
    """
    # With this, requests guesses the encoding of texts. Engines and registries send UTF-8, its default.
    sys.modules.setdefault("charset_normalizer", None)  # type: ignore[arg-type]
    warnings.filterwarnings("ignore", "Unable to find acceptable character detection")
    # shutil and zipfile load these for archives, if they can. The daemon's are at most gzipped.
    for name in ("bz2", "lzma"):
        sys.modules.setdefault(name, None)  # type: ignore[arg-type]
    # aiohttp would read the system's list of media types; the daemon names the types of what it serves.
    mimetypes.knownfiles.clear()
    for name, modules in _DEFERRED_PACKAGES.items():
        if name not in sys.modules:
            _defer_init(name, modules)


def import_aiohttp() -> None:
    """Imports it without the system's bundle of authorities, which it would parse twice. Saves 2 MiB.

    Call before threads start. Whoever requests HTTPS with aiohttp passes an SSL context of their own.
    """
    bundle = os.environ.get("SSL_CERT_FILE")
    os.environ["SSL_CERT_FILE"] = os.devnull
    try:
        import aiohttp  # noqa: F401
    finally:
        if bundle is None:
            del os.environ["SSL_CERT_FILE"]
        else:
            os.environ["SSL_CERT_FILE"] = bundle


def _defer_init(package_name: str, modules: Mapping[str, str]) -> None:
    """Makes a package's `__init__` run only for a name that is neither a submodule nor in `modules`."""
    spec = importlib.util.find_spec(package_name)
    assert spec is not None
    package = sys.modules[package_name] = importlib.util.module_from_spec(spec)

    def attribute(name: str) -> object:
        if name in modules:
            return getattr(importlib.import_module(modules[name]), name)
        if name.startswith("__") or importlib.util.find_spec(f"{package_name}.{name}"):
            # Python then imports the submodule.
            raise AttributeError(name)
        del vars(package)["__getattr__"]
        assert spec.loader is not None
        spec.loader.exec_module(package)
        return getattr(package, name)

    vars(package)["__getattr__"] = attribute
