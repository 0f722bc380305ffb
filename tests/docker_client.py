"""Docker's own client with buildx and Compose, as `.ci/run` installs them from conda-forge."""

import json
import os
import subprocess
from pathlib import Path

from tests.engine.engine import EngineMissing

PROGRAMS = Path("/var/cache/swarmlet/compose/bin")


def program():
    """Returns this client, or else the one in PATH. Current engines refuse Debian 12's for its old API."""
    return str(PROGRAMS / "docker") if (PROGRAMS / "docker").exists() else "docker"


def search_path():
    """Returns a PATH in which `docker` is that program."""
    return f"{PROGRAMS}:{os.environ['PATH']}"


def keep_images(environment):
    """Gives each image of an engine a second tag, so that it outlives the next build of its name.

    Else containerd collects its layers during that build, which can fail with "parent snapshot does not
    exist": moby/buildkit#6521.
    """
    listed = subprocess.check_output([program(), "images", "--quiet"], env=environment, text=True)
    for image in set(listed.split()):
        # A node may have removed it meanwhile.
        subprocess.run([program(), "tag", image, f"kept:{image}"], env=environment, check=False)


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
