"""Settings, markers and hooks for all tests."""

import functools
import gc
import os
import signal
from pathlib import Path

import pytest
import structlog

from tests import lab_logs

pytest_plugins = ["tests.scheduling"]

# By default, pytest explains failed assertions only in test modules, and not in their support modules.
pytest.register_assert_rewrite(
    "tests.browser",
    "tests.deploy",
    "tests.e2e",
    "tests.engine",
    "tests.ipvs",
    "tests.network",
    "tests.sim.stories",
    "tests.unit",
)

UNIT = Path(__file__).with_name("unit")
QUICK_STORY = Path(__file__).with_name("e2e") / "test_story.py"
SIMULATION = Path(__file__).with_name("sim")
SIMULATION_TIMEOUT_SECONDS = 900
"""Generous, because a simulation may get little CPU beside labs. A timeout interrupts whatever runs at that
moment, and then looks like a fault of a simulated node.
"""
COVERING = (
    "agent",
    "api",
    "backups",
    "ca",
    "cli",
    "client",
    "control",
    "convergence",
    "engineapi",
    "https",
    "manager",
    "migration",
    "network",
    "placement",
    "provision",
    "raft",
    "rules",
    "runtime",
    "stack",
    "../sim/stories/services/test_rollout_scenarios.py",
    "store",
)
"""Tests, from tests/unit, that run most of the packages whose coverage is checked."""
ON_DEMAND = ("deploy", "ipvs", "qemu", "slow", "vagrant")
"""Markers of tests that take many minutes: they run only where `-m` names them."""

# Thousands of tests stay in memory, and Python would search them for garbage again and again.
gc.set_threshold(20_000)

# A shell's background jobs ignore SIGINT, and the programs that tests interrupt would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# For daemons outside of labs too: a route must never lead to a public authority, or to a lookup of its name.
os.environ["SWARMLET_ACME_DIRECTORY"] = "none"
# aiohttp would parse this bundle at every start of a daemon. OpenSSL still has its directory of certificates.
os.environ["SSL_CERT_FILE"] = os.devnull
# The user's current context may be a real swarm.
os.environ["SWARMLET_CONFIG"] = os.devnull
os.environ.pop("SWARMLET_CONTEXT", None)

# With `rich` installed, drawing one logged traceback blocks the event loop of a test for most of a second.
structlog.configure(
    processors=[
        *structlog.get_config()["processors"][:-1],
        structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback),
    ]
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--without-quick-tier", action="store_true", help="leave out what tools/check.sh runs")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.without_quick_tier:
        config.hook.pytest_deselected(items=list(filter(_is_quick, items)))
        items[:] = [item for item in items if not _is_quick(item)]
    unasked = [name for name in ON_DEMAND if name not in config.option.markexpr]
    for item in items:
        for name in unasked:
            if item.get_closest_marker(name):
                item.add_marker(pytest.mark.skip(reason=f"only with -m {name}"))
        if item.get_closest_marker("root") and os.geteuid() != 0:
            item.add_marker(pytest.mark.skip(reason="needs root"))
        if item.path.is_relative_to(SIMULATION):
            item.add_marker(pytest.mark.timeout(SIMULATION_TIMEOUT_SECONDS))
        # Measuring coverage takes half of a test's time again, so other tests are spared it, as are those of
        # hundreds of examples: ordinary ones beside them cover the same.
        if not _is_covering(item.path) or hasattr(getattr(item, "obj", None), "hypothesis"):
            item.add_marker("no_cover")
    gc.freeze()


def _is_quick(item: pytest.Item) -> bool:
    is_unit = item.path.is_relative_to(UNIT)
    return item.path == QUICK_STORY or (is_unit and not item.get_closest_marker("integration"))


@functools.cache
def _is_covering(path: Path) -> bool:
    return any(path.is_relative_to(os.path.normpath(UNIT / name)) for name in COVERING)


@pytest.fixture
def tmp_path(tmp_path_factory):
    """Returns a short temporary path. Pytest's own can be too long for Unix sockets."""
    return tmp_path_factory.mktemp("t")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.failed:
        report.sections.extend(lab_logs.sections())
    return report
