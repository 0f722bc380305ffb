"""Docker Compose and `swarmlet compose` read generated projects alike."""

import pytest

from tests.unit.compose.comparison.generator import KEYS, generate
from tests.unit.compose.comparison.judge import AGREE, COMPOSE, DIFFER, compare


@pytest.mark.integration
@pytest.mark.skipif(not COMPOSE.exists(), reason="docker-compose is not installed")
def test_generated_projects_are_read_as_by_docker_compose(tmp_path):
    seeds = range(0, len(KEYS), 2)

    verdicts = {seed: compare(generate(seed), tmp_path / str(seed) / "shop") for seed in seeds}

    differences = {seed: verdict.detail for seed, verdict in verdicts.items() if verdict.outcome == DIFFER}
    assert differences == {}, f"python -m {__package__} --seeds SEED prints the files"
    # Files that Compose refuses show nothing.
    assert sum(verdict.outcome == AGREE for verdict in verdicts.values()) > len(seeds) / 2
