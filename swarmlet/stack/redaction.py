"""The one rule that keeps a project's passwords out of dry runs, histories and viewers' pages. Pure.

A password can be in any *free text* of a spec: a variable, a command, a health check, a label, an option of
a driver, a line of a config. A stored spec does not say which of these came from `.env` or an `env_file`.
So free text is shown only if the Compose files at hand spell it out, which is never known of a deployed
value. The rule needs no record of earlier deployments, and holds for those of every version.

Names of objects, images and paths are no free text: nobody could read a page without them.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.control.changes.difference import NOT_SHOWN, Difference

if TYPE_CHECKING:
    from swarmlet.stack.plan import DeploymentPlan

_MAP: Final = r"(^|\.)(Env|Labels|DriverOpts|\w*Driver\w*\.Options)"
_OWN_LABEL: Final = r"com\.docker\.stack\.|(io\.)?swarmlet\."
_FREE_TEXT_MAP: Final = re.compile(f"{_MAP}$")
_FREE_TEXT: Final = re.compile(rf"(^|\.)(Command|RestoreCommand|Args|Test)$|{_MAP}\[(?!{_OWN_LABEL})")
"""Paths as `Difference` writes them."""
_NAMING: Final = re.compile(r"^Name$|\.Image$|\[com\.docker\.stack\.|\.(Secrets|Configs|Networks)\[")
"""Settings that name objects: to hide the image `postgres:17` would give the password `postgres` away."""
_WORD_BREAKS: Final = re.compile(r"""[\s'"\\]+""")
_PART_LENGTH_MIN: Final = 4
"""A shorter value is part of too many texts by chance."""
_PASSWORD_LENGTH_MIN: Final = 8
"""The shortest value that is looked for outside free text. Env files have many shorter ones, like `true`."""


def masked(value: Any, mask: str, path: str = "", is_shown: Callable[[Any], bool] = lambda _: False) -> Any:
    """Returns Docker's JSON with `mask` for its free text. `path` is where the value lies in its object."""
    if _FREE_TEXT.search(path):
        return value if not any(_nested_strings(value)) or is_shown(value) else mask
    if isinstance(value, dict):
        child = "{}[{}]" if _FREE_TEXT_MAP.search(path) else "{}.{}"
        return {key: masked(item, mask, child.format(path, key), is_shown) for key, item in value.items()}
    if isinstance(value, list) and _FREE_TEXT_MAP.search(path):
        variables = (text.partition("=") for text in value)
        return [
            name + equals + masked(text, mask, f"{path}[{name}]", is_shown)
            for name, equals, text in variables
        ]
    if isinstance(value, list):
        return [masked(item, mask, path, is_shown) for item in value]
    return value


class Redaction:
    """Hides possible passwords in the differences that a command prints, which end up in the logs of CI."""

    def __init__(self, outside: Iterable[str] | None, passwords: Iterable[str]) -> None:
        """Sets the values to hide.

        `outside` are the values that the files took from variables and env files. If it is None, all free
        text is hidden. `passwords` are also hidden in settings that are not free text.
        """
        self._outside = None if outside is None else set(outside)
        # A command is split into words after its variables are replaced, and a config into lines.
        words = (word for value in self._outside or () for word in (value, *_WORD_BREAKS.split(value)))
        self._outside_parts = _with_min_length(words, _PART_LENGTH_MIN)
        self._passwords = {"PRIVATE KEY-----", *passwords}

    @classmethod
    def of_plan(cls, plan: DeploymentPlan) -> Redaction:
        """Builds the redaction for a plan, from its variables, env files and secrets."""
        deployed = [change.current.spec for change in plan.services if change.current]
        if not plan.is_deployment:
            return cls._without_files([*deployed, *(change.spec for change in plan.services)])
        outside = plan.stack.outside_values
        # One variable may fill both a secret and a setting.
        data = (spec.data.decode(errors="replace").strip() for spec in plan.stack.secrets)
        passwords = _with_min_length(data, _PART_LENGTH_MIN)
        if outside.of_env_files:
            # The variables of the deployed services have what the env files had before.
            passwords |= _with_min_length(
                {*outside.of_env_files, *_environment_values(deployed)}, _PASSWORD_LENGTH_MIN
            )
        return cls(outside.inserted | outside.of_env_files, passwords)

    @classmethod
    def of_specs(cls, specs: Iterable[pb.ServiceSpec]) -> Redaction | None:
        """Builds a redaction that hides all free text of one service; None if it belongs to no stack."""
        specs = list(specs)
        return cls._without_files(specs) if any(STACK_LABEL in spec.labels for spec in specs) else None

    @classmethod
    def _without_files(cls, specs: Iterable[pb.ServiceSpec]) -> Redaction:
        """Builds a redaction that hides all free text, and the specs' longer variable values anywhere."""
        return cls(None, _with_min_length(_environment_values(specs), _PASSWORD_LENGTH_MIN))

    def settings(self, settings: Iterable[Difference]) -> list[Difference]:
        """Returns the differences without the values that may be passwords."""
        return [self._redact_setting(setting) for setting in settings]

    def lines(self, diff: list[str]) -> list[str]:
        """Returns a config's diff without the text of its removed lines; nothing if the rest has a secret."""
        kept_text = "\n".join(line[1:] for line in diff if line[0] in " +")
        if not self._is_spelled_out(kept_text) or _contains_any_substring(kept_text, self._passwords):
            return []
        return [f"-{NOT_SHOWN}" if line[0] == "-" else line for line in diff]

    def _redact_setting(self, setting: Difference) -> Difference:
        old = masked(setting.old, NOT_SHOWN, setting.path)
        new = masked(setting.new, NOT_SHOWN, setting.path, self._is_spelled_out)
        has_password = not _NAMING.search(setting.path) and _contains_any_substring(
            [old, new], self._passwords
        )
        if has_password or new == NOT_SHOWN:
            return replace(setting, old=None, new=None, is_hidden=True)
        if old == NOT_SHOWN:
            return replace(setting, old=None, new=new, is_hidden=True)
        return replace(setting, old=old, new=new)

    def _is_spelled_out(self, value: Any) -> bool:
        """Whether the value is known to be literal in the Compose files, with nothing from a variable."""
        if self._outside is None:
            return False
        return self._outside.isdisjoint(filter(None, _nested_strings(value))) and not _contains_any_substring(
            value, self._outside_parts
        )


def _environment_values(specs: Iterable[pb.ServiceSpec]) -> set[str]:
    return {entry.partition("=")[2] for spec in specs for entry in spec.task_template.container_spec.env}


def _with_min_length(texts: Iterable[str], length_min: int) -> set[str]:
    return {text for text in texts if len(text) >= length_min}


def _contains_any_substring(value: Any, parts: set[str]) -> bool:
    return any(part in text for text in _nested_strings(value) for part in parts)


def _nested_strings(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _nested_strings(item)
