"""A short run of the twin test. `python -m tests.twin` plays any seeds, and shrinks what it finds."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from swarmlet.api.errors import SwarmletError
from tests.engine.engine import EngineMissing
from tests.released import sources
from tests.twin.generator import generate
from tests.twin.judge import differences
from tests.twin.play import Twins, play, read_script
from tests.twin.sites import running_sites

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(1800)]

SEEDS, ACTS = (16, 27, 34, 37, 40), 8
"""Each of them fails on 0.5."""
FAULTS_OF_0_4 = {
    ("up", "lost files", "a clone"): """
        mount web conf ./conf:ro
        write conf/keep git-1
        write conf/old.local local-2
        compose up
        clone
        compose up
        """,
    ("up", "lost files", "a saved file"): """
        mount web config.json ./config.json
        write config.json git-1
        compose up
        compose exec -T web twin save config.json task-2
        version web 3
        compose up
        """,
    ("up", "exit status", "a missing volume"): """
        mount web external external
        compose up
        """,
    ("restart", "tracked files", "an edit"): """
        mount web conf ./conf:ro
        write conf/site git-1
        compose up
        write conf/site git-2
        compose restart web
        """,
    ("run", "image", "a new tag"): """
        compose up
        image web 2
        compose run --rm -T web twin look
        """,
}
"""By the command, what differed, and the occasion."""
FAULTS_OF_0_5 = {
    ("up", "untracked files", "a folder that was missing at first"): """
        mount web dist ./dist
        compose up
        write dist/index.local local-1
        compose up
        """,
    ("up", "lost files", "an older file of a colleague"): """
        mount web config ./config
        write config/settings git-1
        write config/users.local local-2
        compose up
        switch
        write config/users.local local-3
        compose up
        switch
        write config/settings git-4
        compose up
        """,
    ("up", "image's files", "a new data folder"): """
        image web filled
        mount web logs ./logs
        compose up
        """,
    ("exec", "files that a task wrote", "a subfolder of a data folder"): """
        mount web data ./data
        service db
        mount db data/exports ./data/exports:ro
        compose up
        compose exec -T web twin save data/exports/a.out task-1
        """,
    ("up", "tracked files", "an import of what was deleted or dropped"): """
        mount web site ./site
        write site/keep git-1
        write site/install git-2
        write site/old git-3
        server up
        server exec -T web twin delete site/install
        remove site/old
        compose import
        compose up
        """,
    ("up", "lost files", "tidying without git"): """
        without-git
        mount web sync ./sync
        write sync/keep git-1
        write sync/letter.local local-2
        compose up
        tidy sync/letter.local
        compose up
        """,
    ("up", "tracked files", "a clone without submodules"): """
        mount web conf ./conf:ro
        write conf/keep git-1
        write conf/theme/style git-2
        compose up
        clone shallow
        compose up
        """,
}
FAULTS = {"216062fb": FAULTS_OF_0_4, "260df056": FAULTS_OF_0_5}
DEPLOYED = [
    """
    mount web app .
    mount web app/data ./data
    mount web config.json ./config.json
    write config.json git-1
    write src/main git-2
    write src/theme/style git-3
    write .env local-4
    compose up
    compose exec -T web twin save app/uploads/a.out task-5
    compose exec -T web twin save app/data/b.out task-6
    compose exec -T web twin save config.json task-7
    """,
    """
    without-git
    mount web sync ./sync
    mount web uploads ./uploads
    mount web conf ./conf:ro
    write conf/site git-1
    write sync/letter.local local-2
    write sync/keep git-3
    compose up
    compose exec -T web twin save sync/a.out task-4
    compose exec -T web twin save uploads/b.out task-5
    """,
    """
    image web filled
    mount web logs ./logs
    mount web dist ./dist
    mount web named store
    mount web anonymous ''
    compose up
    compose exec -T web twin save logs/a.out task-1
    compose exec -T web twin save dist/b.out task-2
    compose exec -T web twin save named/c.out task-3
    compose exec -T web twin save anonymous/d.out task-4
    write dist/index.local local-5
    """,
    """
    mount web data ./data
    service db
    mount db data/exports ./data/exports
    compose up
    compose exec -T web twin save data/exports/a.out task-1
    compose exec -T db twin save data/exports/b.out task-2
    """,
    """
    mount web data ./data
    service db
    mount db data/exports ./data/exports:ro
    compose up
    compose exec -T web twin save data/exports/a.out task-1
    """,
    """
    mount web public ./public:ro
    write public/index git-1
    service db
    mount db public/media ./public/media
    compose up
    compose exec -T db twin save public/media/a.out task-2
    """,
    """
    mount web uploads ./uploads
    write uploads/default git-1
    service db
    mount db uploads/thumbs ./uploads/thumbs
    compose up
    compose exec -T web twin save uploads/a.out task-2
    compose exec -T db twin save uploads/thumbs/b.out task-3
    """,
    """
    mount web config ./config
    write config/settings git-1
    write config/users.local local-2
    compose up
    switch
    write config/users.local local-3
    compose up
    switch
    """,
    """
    mount web conf ./conf:ro
    write conf/site git-1
    write conf/old.local local-2
    compose up
    clone shallow
    """,
    """
    mount web site ./site
    mount web data ./data
    mount web named store
    write site/index git-1
    server up
    server exec -T web twin save site/a.out task-2
    server exec -T web twin save data/b.out task-3
    server exec -T web twin save named/c.out task-4
    compose import
    compose up
    """,
]
"""Projects of each kind, with data. Each ends in the checkout from which its next `up` comes."""


@contextmanager
def sites_of(source):
    with ExitStack() as stack:
        try:
            sites = stack.enter_context(running_sites(source))
        except (SwarmletError, EngineMissing) as reason:
            pytest.skip(str(reason))
        yield sites


def side_by_side(function, *lists):
    with ThreadPoolExecutor(len(SEEDS)) as pool:
        return list(pool.map(function, *lists))


def play_all(sites, scripts):
    return side_by_side(lambda steps: play(sites, steps), scripts)


def with_web(script):
    return read_script(f"service web{script}")


def test_generated_projects_behave_as_under_compose():
    with sites_of(sources.ROOT) as sites:
        results = play_all(sites, [generate(seed, ACTS) for seed in SEEDS])

    findings = [finding for result in results for finding in result.findings]
    assert not findings, "\n\n".join(map(str, findings))
    # A refusal passes, so a product that refused everything would pass too.
    refusals = [refusal for result in results for refusal in result.refusals]
    assert len(refusals) <= len(SEEDS) * ACTS / 5, "\n".join(refusals)


@pytest.mark.slow
@pytest.mark.parametrize("release", FAULTS)
def test_the_faults_of_an_earlier_release_are_found(release, tmp_path):
    sources.extract(release, tmp_path / "source", "swarmlet")

    with sites_of(tmp_path / "source") as sites:
        results = play_all(sites, map(with_web, FAULTS[release].values()))

    found = [[finding.gist for finding in result.findings] for result in results]
    assert found == [[fault[:2]] for fault in FAULTS[release]]


@pytest.mark.slow
def test_the_faults_of_earlier_releases_are_gone():
    faults = FAULTS_OF_0_4 | FAULTS_OF_0_5

    with sites_of(sources.ROOT) as sites:
        results = dict(zip(faults, play_all(sites, map(with_web, faults.values())), strict=True))

    findings = [finding for result in results.values() for finding in result.findings]
    assert not findings, "\n\n".join(map(str, findings))
    refused = {occasion for (_, _, occasion), result in results.items() if result.refusals}
    assert refused == {"a missing volume", "a clone without submodules"}


@pytest.mark.slow
def test_projects_that_the_last_release_deployed_keep_all_their_data(tmp_path):
    sources.extract(sources.LAST_RELEASE, tmp_path / "source", "swarmlet")

    def deploy(script):
        twins, steps = Twins(sites), with_web(script)
        for number in range(1, len(steps) + 1):
            twins.take(steps[:number])
        assert not twins.result.refusals
        return twins

    def go_on(twins, *flags):
        twins.commit()
        before = sites.swarm.view(twins.name)
        done = sites.swarmlet(["compose", "up", *flags], twins.checkouts.laptop)
        changes = differences(before, sites.swarm.view(twins.name))
        # A file may arrive, and one of the image's may go.
        lost = [each for each in changes if each.compose and each.kind != "image's files"]
        assert any(re.search("task-|local-", content) for content in before.values())
        assert (done.returncode, lost) == (0, []), done.stdout + done.stderr

    with sites_of(tmp_path / "source") as sites:
        early, late = (side_by_side(deploy, DEPLOYED) for _ in range(2))
        sites.client = sources.ROOT
        side_by_side(go_on, early)
        sites.upgrade()
        side_by_side(go_on, late)
        side_by_side(lambda twins: go_on(twins, "--force-recreate"), early + late)
