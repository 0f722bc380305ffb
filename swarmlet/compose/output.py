"""Writes a project as a Compose file that gives the same project when it is read."""

from typing import Any

import yaml

from swarmlet.compose.project import Project
from swarmlet.compose.yaml_loader import plain_value


class _Dumper(yaml.SafeDumper):
    """Quotes text that would be a number without quotes, even if only Docker takes it for one (`1e3`)."""

    def represent_text(self, text: str) -> yaml.ScalarNode:
        style = None if isinstance(plain_value(text), str) else "'"
        if "\n" in text:
            # A literal block keeps the lines readable.
            style = "|"
        return self.represent_scalar("tag:yaml.org,2002:str", text, style=style)


_Dumper.add_representer(str, _Dumper.represent_text)


def write(project: Project, *, interpolated: bool = True) -> str:
    """Returns the project as YAML.

    `interpolated`: whether the project's variables were replaced, so that each `$` is literal.
    """
    return dump(project.content) if interpolated else _to_yaml(_listed(project.content))


def dump(content: Any) -> str:
    """Returns the content as YAML with each `$` escaped, so that its values are read back literally."""
    return _to_yaml(escaped(content))


def _to_yaml(content: Any) -> str:
    return yaml.dump(content, Dumper=_Dumper, sort_keys=False, allow_unicode=True)


def _listed(value: Any) -> Any:
    """Turns each mapping with variables in its keys into a `KEY=value` list: keys are not interpolated."""
    if isinstance(value, list):
        return [_listed(item) for item in value]
    if not isinstance(value, dict):
        return value
    if any("$" in key for key in value) and all(
        item is None or isinstance(item, str) for item in value.values()
    ):
        return [key if item is None else f"{key}={item}" for key, item in value.items()]
    return {key: _listed(item) for key, item in value.items()}


def escaped(value: Any) -> Any:
    """The value with `$$` for each `$`."""
    if isinstance(value, dict):
        return {key: escaped(item) for key, item in value.items()}
    if isinstance(value, list):
        return [escaped(item) for item in value]
    return value.replace("$", "$$") if isinstance(value, str) else value
