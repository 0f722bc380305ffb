"""A pytest plugin that records which lines each test runs, or runs only the tests that a file lists."""

import json
import os
import time
from collections.abc import Generator
from pathlib import Path
from typing import Any

import coverage
import pytest

from tools.mutation.names import line_names


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record", type=Path, help="write each test's processor time and lines to this file")
    parser.addoption("--record-in", action="append", help="a source file whose lines are recorded")
    parser.addoption("--only", type=Path, help="run the tests that this JSON file lists, in its order")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.record:
        config.pluginmanager.register(Recorder(config.option.record, config.option.record_in))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.only:
        by_id = {item.nodeid: item for item in items}
        items[:] = [by_id[test] for test in json.loads(config.option.only.read_text()) if test in by_id]


class Recorder:
    def __init__(self, output: Path, sources: list[str]) -> None:
        self._output = output
        self._coverage = coverage.Coverage(data_file=None, config_file=False, include=sources)
        self._tests: dict[str, dict[str, Any]] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self) -> Generator[None, object, object]:
        with self._coverage.collect():
            result = yield
        data = self._coverage.get_data()
        for measured in data.measured_files():
            path = os.path.relpath(measured)
            names = line_names(path, Path(path).read_text(encoding="utf-8"))
            for line, tests in data.contexts_by_lineno(measured).items():
                for test in filter(None, tests):
                    self._tests[test]["lines"].setdefault(path, []).append(names[line - 1])
        self._output.write_text(json.dumps(list(self._tests.values())))
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._coverage.switch_context(item.nodeid)
        began = time.process_time()
        result = yield
        self._tests[item.nodeid] = {"id": item.nodeid, "seconds": time.process_time() - began, "lines": {}}
        return result
