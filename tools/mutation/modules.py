"""The modules of which all mutants are tried, and the unit tests that state their contracts."""

from collections.abc import Mapping, Sequence

_REPORT_TESTS = "tests/unit/agent/ports/test_watcher.py"

MODULES: Mapping[str, Sequence[str]] = {
    "swarmlet/rules/services/updates.py": ["tests/unit/rules/services/test_updates.py"],
    "swarmlet/rules/services/readiness.py": ["tests/unit/rules/services/test_readiness.py", _REPORT_TESTS],
    "swarmlet/agent/taskmachine.py": ["tests/unit/agent/test_taskmachine.py"],
    "swarmlet/agent/ports/check.py": ["tests/unit/agent/ports/test_check_states.py"],
    "swarmlet/agent/ports/watcher.py": [_REPORT_TESTS],
    "swarmlet/agent/ports/discovery.py": ["tests/unit/agent/ports/test_discovery.py"],
}
"""A file runs only if those before it pass. Its tests must use virtual time or none, so that a busy machine
cannot fail them. They run without pytest-asyncio, whose event loop has a real clock."""
