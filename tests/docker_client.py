"""Docker's own client with buildx and Compose, as `.ci/run` installs them from conda-forge."""

import json
from pathlib import Path

from tests.engine.engine import EngineMissing

PROGRAMS = Path("/var/cache/swarmlet/compose/bin")


def install(directory, engine_url):
    """Puts `docker` into `directory`/bin, and returns the variables with which it uses that engine."""
    if not (PROGRAMS / "docker-buildx").exists():
        packages = "docker-cli docker-buildx docker-compose"
        raise EngineMissing(f"no buildx: micromamba create -p {PROGRAMS.parent} -c conda-forge {packages}")
    (directory / "bin").mkdir(exist_ok=True)
    (directory / "bin/docker").symlink_to(PROGRAMS / "docker")
    (directory / "docker").mkdir()
    (directory / "docker/config.json").write_text(json.dumps({"cliPluginsExtraDirs": [str(PROGRAMS)]}))
    return {"DOCKER_CONFIG": str(directory / "docker"), "DOCKER_HOST": engine_url}
