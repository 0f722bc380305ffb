"""Suggests what was probably meant by an unknown command, flag or name.

Called only after a failure, so it may import modules and ask the daemon as needed.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches

import click

from swarmlet.cli.framework.compose_hints import hint_for
from swarmlet.rules.services.scaling import NO_NODE
lazy from swarmlet.client.options import GlobalOptions
lazy from swarmlet.client.requests import names_of

_COMMAND_GROUPS = ("service", "node", "stack", "swarm", "network", "secret", "config", "system")
"""Searched in this order for a command that was typed without its noun."""
_GROUPS_OF_SERVICES = ("service", "stack", "compose")
"""In these groups, an unknown command gets the same advice as without a group."""

_COMMAND_ALTERNATIVES: Mapping[str, str] = {
    "backup restore": "swarmlet volume restore VOLUME, or swarmlet swarm restore USER@HOST for a whole swarm",
    "build": "docker build and swarmlet image push IMAGE, or swarmlet compose up",
    "compose kill": "swarmlet compose stop",
    "compose push": "swarmlet compose build --push",
    "container": "swarmlet service ps SERVICE",
    "cp": "swarmlet service exec TASK cat FILE",
    "deploy": "swarmlet stack deploy -c FILE STACK",
    "down": "swarmlet compose down, or swarmlet stack rm STACK",
    "image prune": "swarmlet system prune",
    "kill": "swarmlet service rm SERVICE",
    "login": "docker login on this host, and --with-registry-auth for services whose images need it",
    "ls": "swarmlet service ls",
    "network connect": "swarmlet service update --network-add NETWORK SERVICE",
    "network disconnect": "swarmlet service update --network-rm NETWORK SERVICE",
    "node activate": "swarmlet node update --availability active NODE",
    "node drain": "swarmlet node update --availability drain NODE",
    "node label": "swarmlet node update --label-add KEY=VALUE NODE",
    "node pause": "swarmlet node update --availability pause NODE",
    "port": "swarmlet service ls",
    "ps": "swarmlet service ps SERVICE, or swarmlet node ps for all tasks of this node",
    "pull": "nodes pull images themselves: swarmlet service update --image IMAGE SERVICE",
    "push": "swarmlet image push IMAGE",
    "run": "swarmlet service create IMAGE",
    "service status": "swarmlet service ps SERVICE",
    "stack status": "swarmlet stack ps STACK",
    "start": "swarmlet service scale SERVICE=1; for a global service, "
    f"swarmlet service update --constraint-rm {NO_NODE} SERVICE",
    "stop": "swarmlet service scale SERVICE=0; for a global service, "
    f"swarmlet service update --constraint-add {NO_NODE} SERVICE",
    "swarm token": "swarmlet swarm join-token worker",
    "top": "swarmlet service stats SERVICE",
    "up": "swarmlet compose up, or swarmlet stack deploy -c FILE STACK",
    "volume prune": "swarmlet system prune --volumes",
}
"""What to type instead of a command that does not exist here, by "group command" or by command alone."""

_FLAG_ALTERNATIVES: Mapping[str, Sequence[str]] = {
    "--add-host": ("--host", "--host-add"),
    "--command": ("--entrypoint", "--args"),
    "--cpus": ("--limit-cpu",),
    "--env-file": ("--env-add",),
    "--file": ("--compose-file",),
    "--instances": ("--replicas",),
    "--memory": ("--limit-memory",),
    "--memory-reservation": ("--reserve-memory",),
    "--net": ("--network", "--network-add"),
    "--pids-limit": ("--limit-pids",),
    "--port": ("--publish", "--publish-add"),
    "--ports": ("--publish", "--publish-add"),
    "--restart": ("--restart-condition",),
    "--scale": ("--replicas",),
    "--shm-size": ("--mount", "--mount-add"),
    "--tag": ("--image",),
    "--tmpfs": ("--mount", "--mount-add"),
    "--volume": ("--mount", "--mount-add"),
    "-c": ("--limit-cpu",),
    "-e": ("--env-add",),
    "-f": ("--compose-file", "--force", "--filter"),
    "-l": ("--label-add",),
    "-m": ("--limit-memory",),
    "-n": ("--name", "--tail"),
    "-p": ("--publish-add",),
    "-r": ("--replicas",),
    "-v": ("--mount", "--mount-add"),
}
"""Equivalents of the flags of Docker's other commands. The first that the command has is suggested."""

_MISSING = (
    re.compile(r"\b(?:no such )?(service|node|stack|network|secret|config) (\S+) not found"),
    re.compile(r"\bno such (?:task or )?(service|node|stack|network|secret|config): (\S+)"),
    re.compile(r"\b(service|node|stack|network|secret|config) not found: (\S+)"),
    re.compile(r"[Nn]othing found in (stack): (\S+)"),
)
"""The errors of the daemon and of commands for names that do not exist."""


def nearest(word: str, known_names: Iterable[str]) -> str | None:
    """Returns the known name that `word` is most likely a typo of, or None."""
    names = list(known_names)
    close = get_close_matches(word.lower(), names, n=1, cutoff=0.7)
    # Two swapped letters make short words too different for the cutoff.
    anagrams = (name for name in names if sorted(name) == sorted(word.lower()) and name != word)
    return next(iter(close), None) or next(anagrams, None)


def for_command(ctx: click.Context, name: str, rest: Sequence[str]) -> str:
    """Returns a line that suggests what to type instead of the unknown command `name`, or nothing."""
    group, root = ctx.command, ctx.find_root()
    assert isinstance(group, click.Group)
    assert isinstance(root.command, click.Group)
    if name == root.info_name or name == "docker":
        return _did_you_mean(" ".join([ctx.command_path, *rest]))
    if habit := _COMMAND_ALTERNATIVES.get(f"{group.name} {name}"):
        return f"Instead: {habit}\n"
    if ctx is not root and name in root.command.list_commands(ctx):
        return _did_you_mean(" ".join([str(root.info_name), name, *rest]))
    if (ctx is root or group.name in _GROUPS_OF_SERVICES) and (habit := _COMMAND_ALTERNATIVES.get(name)):
        return f"Instead: {habit}\n"
    suggestion = nearest(name, group.list_commands(ctx))
    if suggestion is not None:
        return _did_you_mean(f"{ctx.command_path} {suggestion}")
    # The same verb with another noun would act on another object.
    for kind in _COMMAND_GROUPS if ctx is root or group.name in ("swarm", "system") else ():
        below = root.command.get_command(ctx, kind)
        if isinstance(below, click.Group) and below.get_command(ctx, name) is not None:
            return _did_you_mean(f"{root.info_name} {kind} {name}")
    return ""


def for_flag(ctx: click.Context, name: str) -> str:
    """Returns a line that suggests what to type instead of the unknown flag `name`, or nothing."""
    flags = _visible_flag_names(ctx.command)
    parent = ctx.parent.command if ctx.parent is not None else ctx.command
    if "compose" in (ctx.command.name, parent.name):
        if hint := hint_for(str(ctx.command.name), name):
            return f"Instead: {hint}\n"
        if parent.name == "compose" and name in _visible_flag_names(parent):
            return f"{name} belongs before the command: swarmlet compose {name} ... {ctx.command.name}\n"
    for meant in (f"{name}-add", *_FLAG_ALTERNATIVES.get(name, ())):
        if meant in flags:
            return _did_you_mean(meant)
    root = ctx.find_root()
    if ctx is not root and name in _visible_flag_names(root.command):
        command = ctx.command_path.partition(" ")[2]
        return f"{name} belongs before the command: {root.info_name} {name} ... {command}\n"
    suggestion = nearest(name, flags) if name.startswith("--") else None
    return _did_you_mean(suggestion) if suggestion else ""


def for_arguments(ctx: click.Context, arguments: Sequence[str]) -> str:
    """Returns a line that suggests -c for Compose files given as plain arguments, or nothing."""
    files = [word for word in arguments if word.endswith((".yml", ".yaml"))]
    if not files or "--compose-file" not in _visible_flag_names(ctx.command):
        return ""
    others = (word for word in arguments if word not in files)
    return _did_you_mean(" ".join([ctx.command_path, *(f"-c {file}" for file in files), *others]))


def _visible_flag_names(command: click.Command) -> list[str]:
    options = (param for param in command.params if isinstance(param, click.Option) and not param.hidden)
    return [name for option in options for name in option.opts]


def for_names(options: GlobalOptions, error: str) -> str:
    """Suggests objects whose names are close to those that `error` says are missing; or ""."""
    lines = ""
    for kind, name in {match.groups() for pattern in _MISSING for match in pattern.finditer(error)}:
        meant = nearest(name.strip("\"'"), names_of(options, f"{kind}s"))
        if meant is not None and meant != name:
            lines += _did_you_mean(meant)
    return lines


def _did_you_mean(what: str) -> str:
    return f'Did you mean "{what}"?\n'
