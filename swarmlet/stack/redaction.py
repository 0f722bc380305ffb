"""Which values a plan does not show: dry runs end up in the logs of CI. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from swarmlet.api import pb
from swarmlet.compose.interpolation import OutsideValues
from swarmlet.control.difference import Difference
from swarmlet.stack.plan import Plan

_SECRET_LENGTH_MIN: Final = 4
"""Shorter data is part of too many values by chance."""
_PASSWORD_LENGTH_MIN: Final = 8
"""Of a value that may be one. Env files are full of shorter ones, like `true`."""
_NAMING: Final = re.compile(r"^Name$|\.Image$|\[com\.docker\.stack\.|\.(Secrets|Configs|Networks)\[")
"""Settings that name objects: to hide the image `postgres:17` would give the password `postgres` away."""
_COMMANDS: Final = re.compile(r"\.(Command|Args|Test|PreStart)")


class Redaction:
    def __init__(
        self, outside: OutsideValues, secrets: Iterable[pb.SecretSpec], deployed: Iterable[pb.ServiceSpec]
    ) -> None:
        self._has_env_files = bool(outside.of_env_files)
        self._inserted = _longer(outside.inserted, _SECRET_LENGTH_MIN)
        # One variable may fill both a secret and a setting.
        data = (spec.data.decode(errors="replace").strip() for spec in secrets)
        self._secrets = {"PRIVATE KEY-----", *_longer(data, _SECRET_LENGTH_MIN)}
        # The variables of the deployed services have what env files had before.
        self._earlier = _longer(_variables(deployed), _PASSWORD_LENGTH_MIN)
        if self._has_env_files:
            self._secrets |= self._earlier | _longer(outside.of_env_files, _PASSWORD_LENGTH_MIN)

    @classmethod
    def of_plan(cls, plan: Plan) -> Redaction:
        deployed = (change.current.spec for change in plan.services if change.current)
        return cls(plan.stack.outside_values, plan.stack.secrets, deployed)

    @classmethod
    def of_specs(cls, specs: Iterable[pb.ServiceSpec]) -> Redaction:
        """For a stack's service without the stack's files: any variable may be from an env file."""
        return cls(OutsideValues(of_env_files=_variables(specs)), (), ())

    def hides(self, setting: Difference) -> bool:
        values = [setting.old, setting.new]
        if ".Env[" in setting.path or any(isinstance(each, dict) and "Env" in each for each in values):
            # A spec does not say where its variables came from.
            if self._has_env_files or setting.new is None or _contains(values, self._inserted):
                return True
        elif _COMMANDS.search(setting.path) and _contains(values, self._inserted | self._earlier):
            return True
        return not _NAMING.search(setting.path) and _contains(values, self._secrets)

    def hides_lines(self, lines: list[str]) -> bool:
        """Whether one of the two texts of a diff has a secret, as far as they are shown."""
        texts = ["\n".join(line[1:] for line in lines if line[0] != sign) for sign in "+-"]
        return _contains(texts, self._secrets)


def _variables(specs: Iterable[pb.ServiceSpec]) -> set[str]:
    return {each.partition("=")[2] for spec in specs for each in spec.task_template.container_spec.env}


def _longer(texts: Iterable[str], length_min: int) -> set[str]:
    return {text for text in texts if len(text) >= length_min}


def _contains(value: Any, parts: set[str]) -> bool:
    return any(part in text for text in _texts(value) for part in parts)


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _texts(item)
