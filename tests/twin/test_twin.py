"""A short run of the twin test. `python -m tests.twin` plays any seeds, and shrinks what it finds."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from swarmlet.api.errors import SwarmletError
from tests.engine.engine import EngineMissing
from tests.released import sources
from tests.twin.generator import generate
from tests.twin.play import play, read_script
from tests.twin.sites import running_sites

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(1800)]

SEEDS, ACTS = (8, 23, 51, 53, 55), 8
"""Each of them fails on 0.4."""
FAULTS = {
    ("up", "ignored files"): """
        mount web conf ./conf:ro
        write conf/keep git-1
        write conf/old.local local-2
        compose up
        clone
        compose up
        """,
    ("up", "written files"): """
        mount web config.json ./config.json
        write config.json git-1
        compose up
        compose exec -T web twin save config.json task-2
        version web 3
        compose up
        """,
    ("up", "exit status"): """
        mount web external external
        compose up
        """,
    ("restart", "project files"): """
        mount web conf ./conf:ro
        write conf/site git-1
        compose up
        write conf/site git-2
        compose restart web
        """,
    ("run", "image"): """
        compose up
        image web 2
        compose run --rm -T web twin look
        """,
}
"""Of 0.4, by the command and what differed."""


@contextmanager
def sites_of(source):
    with ExitStack() as stack:
        try:
            sites = stack.enter_context(running_sites(source))
        except (SwarmletError, EngineMissing) as reason:
            pytest.skip(str(reason))
        yield sites


def play_all(sites, scripts):
    with ThreadPoolExecutor(len(scripts)) as pool:
        return list(pool.map(lambda steps: play(sites, steps), scripts))


def test_generated_projects_behave_as_under_compose():
    with sites_of(sources.ROOT) as sites:
        results = play_all(sites, [generate(seed, ACTS) for seed in SEEDS])

    findings = [finding for result in results for finding in result.findings]
    assert not findings, "\n\n".join(map(str, findings))
    # A refusal passes, so a product that refused everything would pass too.
    refusals = [refusal for result in results for refusal in result.refusals]
    assert len(refusals) <= len(SEEDS) * ACTS / 5, "\n".join(refusals)


@pytest.mark.slow
def test_the_faults_of_an_earlier_release_are_found(tmp_path):
    sources.extract("216062fb", tmp_path / "source", "swarmlet")

    with sites_of(tmp_path / "source") as sites:
        results = play_all(sites, [read_script(f"service web{script}") for script in FAULTS.values()])

    assert [[finding.gist for finding in result.findings] for result in results] == [
        [gist] for gist in FAULTS
    ]
