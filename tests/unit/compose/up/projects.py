"""Compose projects in a temporary folder."""

from textwrap import dedent

from swarmlet.compose.limits import read_file
from swarmlet.compose.up.deployed import Deployed
from swarmlet.compose.up.discovery import Options, discover
from swarmlet.compose.up.reader import read_application
from swarmlet.compose.up.translation import translate


def write(folder, files):
    """A name that ends with a slash is an empty folder."""
    for name, content in files.items():
        path = folder / name
        (path if name.endswith("/") else path.parent).mkdir(parents=True, exist_ok=True)
        if not name.endswith("/"):
            path.write_bytes(content if isinstance(content, bytes) else dedent(content).encode())


def an_application(folder, *, variables=None, selected=(), **options):
    return read_application(
        discover(Options(**options), variables or {}, folder, read_file), read_file, selected
    )


def translated(folder, text, files=None, *, deployed=None, **given):
    """The project "shop", whose compose.yaml is `text`."""
    write(folder, {"compose.yaml": text, **(files or {})})
    return translate(an_application(folder, project_name="shop", **given), deployed or Deployed())


def web(folder, keys, files=None, **given):
    """The spec of a single service with these keys, written as in a flow mapping."""
    return translated(folder, f"services: {{web: {{image: web, {keys}}}}}", files, **given).stack.services[
        "web"
    ]
