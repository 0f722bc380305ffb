"""Compose projects in a temporary folder."""

import subprocess
from textwrap import dedent

from swarmlet.compose.limits import read_file
from swarmlet.compose.up.loading.discovery import Options, discover
from swarmlet.compose.up.loading.reader import read_application
from swarmlet.compose.up.swarm.deployed import Deployed
from swarmlet.compose.up.translation import translate


def write(folder, files):
    """Writes the files into `folder`. A name that ends with a slash becomes an empty folder."""
    for name, content in files.items():
        path = folder / name
        (path if name.endswith("/") else path.parent).mkdir(parents=True, exist_ok=True)
        if not name.endswith("/"):
            path.write_bytes(content if isinstance(content, bytes) else dedent(content).encode())


def git(folder, *words):
    settings = ("-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgSign=false")
    subprocess.run(["git", *settings, "-C", folder, *words], check=True, capture_output=True)


def commit(folder, files=None):
    """Commits all that is not ignored; the first call makes the repository."""
    write(folder, files or {})
    git(folder, "init")
    git(folder, "add", "--all")
    git(folder, "commit", "--allow-empty", "--message", "change")


def an_application(folder, *, variables=None, selected=(), **options):
    return read_application(
        discover(Options(**options), variables or {}, folder, read_file), read_file, selected
    )


def translated(folder, text, files=None, *, deployed=None, removes_untracked=False, built=(), **given):
    """Writes and translates the project "shop", whose compose.yaml is `text`."""
    write(folder, {"compose.yaml": text, **(files or {})})
    application = an_application(folder, project_name="shop", **given)
    return translate(application, deployed or Deployed(), removes_untracked=removes_untracked, built=built)


def web(folder, keys, files=None, **given):
    """The spec of a single service with these keys, written as in a flow mapping."""
    return translated(folder, f"services: {{web: {{image: web, {keys}}}}}", files, **given).stack.services[
        "web"
    ]
