"""A pytest plugin that decides which tests share a worker of xdist, and which start first.

A worker runs whole files, because their tests share what they start. With `--dist loadgroup`, the files
that share a lab or an engine also stay together, so that it is started once and not by every worker.
"""

from collections import Counter

import pytest

from tools import durations

GROUPS = {"shared_lab": "lab", "engine_url": "engine", "private_engine": "engine"}
"""The group of the files that use each of these fixtures of a whole package."""


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> object:
    from xdist.scheduler import LoadGroupScheduling

    class ByGroupOrFile(LoadGroupScheduling):
        def _split_scope(self, nodeid: str) -> str:
            group = super()._split_scope(nodeid)
            return _file_of(nodeid) if group == nodeid else group

    return ByGroupOrFile(config, log) if config.getvalue("dist") == "loadgroup" else None


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> object:
    """Marks the groups before xdist reads them, and then sorts the longest groups and files to the front."""
    groups = {}
    for item in items:
        for fixture in GROUPS.keys() & getattr(item, "fixturenames", ()):
            groups[_file_of(item.nodeid)] = GROUPS[fixture]
    for item in items:
        if group := groups.get(_file_of(item.nodeid)):
            item.add_marker(pytest.mark.xdist_group(group))
    result = yield
    if hasattr(config, "workerinput"):
        sort_longest_first(items, groups, durations.stored())
    return result


def sort_longest_first(items: list[pytest.Item], groups: dict[str, str], seconds: dict[str, int]) -> None:
    """Sorts tests by the time of their group or file, so that no long one runs alone at the end.

    The tests of a file keep their order. `groups` and `seconds` are by file.
    """
    totals: Counter[str] = Counter()
    for file, own in seconds.items():
        totals[groups.get(file, file)] += own

    def key(item: pytest.Item) -> tuple[int, str]:
        file = _file_of(item.nodeid)
        unit = groups.get(file, file)
        return -totals[unit], unit

    items.sort(key=key)


def _file_of(nodeid: str) -> str:
    return nodeid.partition("::")[0]
