"""The flags of `service create` and `service update`, with Docker's names, types and help.

`service.change` passes their values to `service.spec` and `service.update`. A flag that was not given has the
value None, or () when it may be repeated, so that "changed" needs no other mark.
"""

import os
import re
from collections.abc import Callable, Mapping
from typing import Any

import click

from swarmlet.cli.framework.command import BoolFlag, Choice, Flag
from swarmlet.cli.framework.completion import SERVICE_FLAGS, for_flag
from swarmlet.cli.values import (
    DURATION,
    SIZE,
    parse_bytes,
    parse_cpus,
    parse_duration,
    parse_int,
    parse_int32,
    parse_positive_duration,
    parse_ratio,
    parse_swap,
    parse_uint,
)
from swarmlet.cli.wait.timeout import WAIT_TIMEOUT_HELP, parse_wait_timeout
lazy from swarmlet.api.host_access import parse_device
lazy from swarmlet.api.ports import InvalidPortNumber, parse_port
lazy from swarmlet.cli.commands.service.flag_parsers import (
    parse_autoscale,
    parse_config,
    parse_extra_host,
    parse_generic_resource,
    parse_ip,
    parse_mount,
    parse_network,
    parse_preference,
    parse_secret,
    parse_ulimit,
)
lazy from swarmlet.cli.commands.service.privileges import parse_credential_spec, parse_gpus
lazy from swarmlet.cli.commands.service.routes import parse_added, parse_removed
lazy from swarmlet.cli.commands.service.update import parse_named_ports
lazy from swarmlet.compose.syntax import split_command

type Decorated = Callable[..., Any]


def parse_words(text: str) -> list[str]:
    """Splits a command line into arguments, with Docker's quoting rules."""
    # Python's shlex keeps backslashes between double quotes that Docker's takes away.
    return split_command(text)


def parse_env(text: str) -> str:
    """Parses NAME=VALUE; a name alone gets its value from this environment, if it has one."""
    name, equals, _ = text.partition("=")
    if not name:
        raise ValueError(f"invalid environment variable: {text}")
    return f"{name}={os.environ[name]}" if not equals and name in os.environ else text


def _parse_port(text: str) -> Any:
    try:
        return parse_port(text)
    except InvalidPortNumber as error:
        raise ValueError(f"{error}: write numbers from 1 to 65535, such as 8080:80") from None


# The lambdas keep their parsers from being imported before a flag is given.
_TYPES: Mapping[str, Flag] = {
    "list": Flag("list", str),
    "string": Flag("string", str),
    "env": Flag("list", parse_env),
    "uint": Flag("uint", parse_uint),
    "limit": Flag(
        "uint", lambda text: text if text == "off" else parse_uint(text), 'a whole number or "off"'
    ),
    "int": Flag("int", parse_int),
    "int32": Flag("int", parse_int32),
    "decimal": Flag("decimal", parse_cpus, "a number of processors such as 0.5 or 2"),
    "bytes": Flag("bytes", parse_bytes, SIZE),
    "float": Flag("float", parse_ratio),
    "duration": Flag("duration", parse_duration, DURATION),
    "positive": Flag("duration", parse_positive_duration, DURATION),
    "wait_timeout": Flag("duration", parse_wait_timeout, DURATION),
    "command": Flag("command", parse_words),
    "port": Flag("port", _parse_port),
    "published": Flag("port", lambda text: parse_named_ports(text)),
    "route": Flag("route", lambda text: parse_added(text)),
    "routed": Flag("route", lambda text: parse_removed(text)),
    "mount": Flag("mount", lambda text: parse_mount(text)),
    "network": Flag("network", lambda text: parse_network(text)),
    "secret": Flag("secret", lambda text: parse_secret(text)),
    "config": Flag("config", lambda text: parse_config(text)),
    "ulimit": Flag("ulimit", lambda text: parse_ulimit(text)),
    "pref": Flag("pref", lambda text: parse_preference(text)),
    "generic": Flag("list", lambda text: parse_generic_resource(text)),
    "host": Flag("list", lambda text: parse_extra_host(text)),
    "ip": Flag("list", lambda text: parse_ip(text)),
    "device": Flag("device", lambda text: parse_device(text)),
    "gpus": Flag("gpu-request", lambda text: parse_gpus(text)),
    "credential-spec": Flag("credential-spec", lambda text: parse_credential_spec(text)),
    "swap": Flag("bytes", parse_swap, f"{SIZE}, or -1 for no limit"),
    "condition": Flag("string", Choice("restart condition", "none", "on-failure", "any")),
    "order": Flag("string", Choice("order", "start-first", "stop-first")),
    "update-action": Flag("string", Choice("failure action", "pause", "continue", "rollback")),
    "rollback-action": Flag("string", Choice("failure action", "pause", "continue")),
    "autoscale": Flag("string", lambda text: parse_autoscale(text)),
    "endpoint-mode": Flag("string", Choice("endpoint mode", "vip", "dnsrr")),
    "concurrency": Flag("string", Choice("concurrency policy", "forbid", "allow", "replace")),
    "missed": Flag("string", Choice("policy for missed runs", "skip", "run")),
}

_ANY_UNIT = "(ns|us|ms|s|m|h)"
_HEALTH_UNIT = "(ms|s|m|h)"

_DEFAULT = re.compile(r" \(default \S+\)$")

# Declarations, type, and help text; the default in it is what the cluster applies to a new service.
_SCALARS: tuple[tuple[str, str, str], ...] = (
    (
        "--autoscale",
        "autoscale",
        "Adjust the number of tasks to their CPU use (min=2,max=10,cpu=70 or off) (default off)",
    ),
    ("--backup-command", "string", "Shell command whose output is backed up instead of the volumes"),
    ("--backup-cron", "string", 'When the data is backed up, as in a crontab ("0 3 * * *"), or "off"'),
    ("--backup-database", "string", 'Back up a dump of this database ("postgres", "mariadb", "mysql")'),
    ("--backup-restore-command", "string", "Shell command that reads the output of --backup-command"),
    (
        "--backup-timeout",
        "duration",
        f"Time limit of a backup {_ANY_UNIT} (0s for 6h, or 1h with --backup-stop)",
    ),
    ("--backup-timezone", "string", 'Time zone of --backup-cron (default "UTC")'),
    ("--credential-spec", "credential-spec", "Credential spec (Windows only, refused)"),
    ("--cron", "string", 'When a job runs, as in a crontab ("*/5 * * * *")'),
    (
        "--cron-concurrency",
        "concurrency",
        "What to do when a run is due while the previous one is still running "
        '("forbid", "allow", "replace") (default "forbid")',
    ),
    (
        "--cron-missed",
        "missed",
        'Whether to make up for runs that came due without a leader ("skip", "run") (default "skip")',
    ),
    ("--cron-timeout", "duration", f"Time limit of each task of a run {_ANY_UNIT} (default none)"),
    ("--cron-timezone", "string", 'Time zone of --cron, such as "Europe/Berlin" (default "UTC")'),
    ("--endpoint-mode", "endpoint-mode", 'Endpoint mode (vip or dnsrr) (default "vip")'),
    ("--entrypoint", "command", "Overwrite the default ENTRYPOINT of the image"),
    (
        "--follow-image",
        "duration",
        f"How often to check the image's tag for a new digest, and roll that out {_ANY_UNIT} (0 for never)",
    ),
    ("--gpus", "gpus", "GPU devices to give to containers ('all' to pass all GPUs, 'none')"),
    ("--health-cmd", "string", "Command to run to check health"),
    ("--health-interval", "positive", f"Time between running the check {_HEALTH_UNIT}"),
    ("--health-retries", "int32", "Consecutive failures needed to report unhealthy"),
    (
        "--health-start-interval",
        "positive",
        f"Time between running the check during the start period {_HEALTH_UNIT}",
    ),
    (
        "--health-start-period",
        "positive",
        f"Start period for the container to initialize before counting retries {_HEALTH_UNIT}",
    ),
    ("--health-timeout", "positive", f"Maximum time to allow one check to run {_HEALTH_UNIT}"),
    ("--hostname", "string", "Container hostname"),
    ("--isolation", "string", "Service container isolation mode"),
    ("--limit-cpu", "decimal", "Limit CPUs"),
    ("--limit-memory", "bytes", "Limit Memory"),
    ("--limit-pids", "int", "Limit maximum number of processes (0 = unlimited)"),
    ("--log-driver", "string", "Logging driver for service"),
    ("--max-concurrent", "uint", "Number of job tasks to run concurrently (default equal to --replicas)"),
    ("--memory-swap", "swap", "Swap in addition to the memory limit (-1 for unlimited)"),
    (
        "--max-unavailable",
        "limit",
        'Stop no replica for an update, drain or reboot if more than this many would be missing ("off" for '
        "no limit)",
    ),
    ("--max-unavailable-group", "string", "Count --max-unavailable over all services of this group"),
    ("--memory-swappiness", "int", "Tune memory swappiness (0-100), -1 to reset to default"),
    ("--oom-score-adj", "int", "Tune host's OOM preferences (-1000 to 1000)"),
    ("--replicas", "uint", "Number of tasks"),
    ("--replicas-max-per-node", "uint", "Maximum number of tasks per node (0 = unlimited)"),
    ("--reserve-cpu", "decimal", "Reserve CPUs"),
    ("--reserve-memory", "bytes", "Reserve Memory"),
    (
        "--restart-condition",
        "condition",
        'Restart when condition is met ("none", "on-failure", "any") (default "any")',
    ),
    ("--restart-delay", "duration", f"Delay between restart attempts {_ANY_UNIT} (default 5s)"),
    ("--restart-max-attempts", "uint", "Maximum number of restarts before giving up"),
    (
        "--restart-max-delay",
        "duration",
        f"Double the delay after each consecutive failure, up to this {_ANY_UNIT}",
    ),
    (
        "--sticky-wait",
        "duration",
        f"With --sticky-volumes, how long a task waits for a node that is away {_ANY_UNIT} (default 5m)",
    ),
    ("--restart-window", "duration", f"Window used to evaluate the restart policy {_ANY_UNIT}"),
    ("--rollback-delay", "duration", f"Delay between task rollbacks {_ANY_UNIT} (default 0s)"),
    (
        "--rollback-failure-action",
        "rollback-action",
        'Action on rollback failure ("pause", "continue") (default "pause")',
    ),
    ("--rollback-max-failure-ratio", "float", "Failure rate to tolerate during a rollback (default 0)"),
    (
        "--rollback-monitor",
        "duration",
        f"Duration after each task rollback to monitor for failure {_ANY_UNIT} (default 5s)",
    ),
    ("--rollback-order", "order", 'Rollback order ("start-first", "stop-first") (default "stop-first")'),
    (
        "--rollback-parallelism",
        "uint",
        "Maximum number of tasks rolled back simultaneously (0 to roll back all at once) (default 1)",
    ),
    (
        "--stop-grace-period",
        "duration",
        f"Time to wait before force killing a container {_ANY_UNIT} (default 10s)",
    ),
    ("--stop-signal", "string", "Signal to stop the container"),
    (
        "--update-canary",
        "uint",
        "Hold every update after this many tasks, until it is promoted (0 for never)",
    ),
    (
        "--update-canary-wait",
        "duration",
        f"Promote a held update after this time {_ANY_UNIT} (0s to wait for `service promote`)",
    ),
    ("--pre-start-timeout", "duration", f"Time limit of each --pre-start command {_ANY_UNIT} (default 10m)"),
    ("--update-delay", "duration", f"Delay between updates {_ANY_UNIT} (default 0s)"),
    (
        "--update-failure-action",
        "update-action",
        'Action on update failure ("pause", "continue", "rollback") (default "pause")',
    ),
    ("--update-max-failure-ratio", "float", "Failure rate to tolerate during an update (default 0)"),
    (
        "--update-monitor",
        "duration",
        f"Duration after each task update to monitor for failure {_ANY_UNIT} (default 5s)",
    ),
    ("--update-order", "order", 'Update order ("start-first", "stop-first") (default "stop-first")'),
    (
        "--update-parallelism",
        "uint",
        "Maximum number of tasks updated simultaneously (0 to update all at once) (default 1)",
    ),
    ("-u --user", "string", "Username or UID (format: <name|uid>[:<group|gid>])"),
    ("--wait-timeout", "wait_timeout", WAIT_TIMEOUT_HELP),
    ("-w --workdir", "string", "Working directory inside the container"),
)
_CREATE_ONLY: tuple[tuple[str, str, str], ...] = (
    (
        "--mode",
        "string",
        'Service mode ("replicated", "global", "replicated-job", "global-job") (default "replicated")',
    ),
    ("--name", "string", "Service name"),
)
_SWITCHES: tuple[tuple[str, str], ...] = (
    ("-d --detach", "Exit immediately instead of waiting for the service to converge"),
    ("--backup-stop", "Stop the service while its volumes are backed up"),
    ("--init", "Use an init inside each service container to forward signals and reap processes"),
    ("--no-healthcheck", "Disable any container-specified HEALTHCHECK"),
    ("--no-port-check", "Count tasks as ready without waiting until they accept connections"),
    ("--no-resolve-image", "Do not query the registry to resolve image digest and supported platforms"),
    ("--pin-volumes", "Run tasks only on the node with their volumes and paths, and wait for it"),
    ("--privileged", "Give extended privileges to the containers"),
    ("-q --quiet", "Suppress progress output"),
    ("--read-only", "Mount the container's root filesystem as read only"),
    ("--single-writer", "Refuse a second task that would write to the same data"),
    (
        "--sticky-volumes",
        "Start replacements on the node that has the task's volumes, if it can run them",
    ),
    ("-t --tty", "Allocate a pseudo-TTY"),
    ("--with-registry-auth", "Send registry authentication details to swarm agents"),
)
_LISTS: tuple[tuple[str, str, str, str], ...] = (
    ("--config", "config", "a configuration exposed to the service", "Remove a configuration file"),
    ("--constraint", "list", "a placement constraint", "Remove a constraint"),
    ("--container-label", "list", "a container label", "Remove a container label by its key"),
    ("--device", "device", "a host device", "Remove a host device by its path in the container"),
    ("--dns", "ip", "a custom DNS server", "Remove a custom DNS server"),
    ("--dns-option", "list", "a DNS option", "Remove a DNS option"),
    ("--dns-search", "list", "a custom DNS search domain", "Remove a DNS search domain"),
    ("-e --env", "env", "an environment variable", "Remove an environment variable"),
    ("--generic-resource", "generic", "a generic resource", "Remove a generic resource"),
    ("--group", "list", "a supplementary user group of the container", "Remove a supplementary group"),
    ("--host", "host", "a custom host-to-IP mapping (host:ip)", "Remove a custom host-to-IP mapping"),
    ("-l --label", "list", "a service label", "Remove a label by its key"),
    ("--mount", "mount", "a mount of the service", "Remove a mount by its target path"),
    ("--network", "network", "a network attachment", "Remove a network"),
    ("--placement-pref", "pref", "a placement preference", "Remove a placement preference"),
    (
        "-p --publish",
        "port",
        "a published port",
        "Remove a published port, by its target port or as PUBLISHED:TARGET",
    ),
    (
        "--route",
        "route",
        "an HTTPS route to a port of the tasks (host[/path]:port[,option...], with allow=CIDR, "
        "basic-auth=SECRET, forward-auth=SERVICE:PORT/PATH, forward-auth-header=NAME, header=NAME:VALUE, "
        "protocol=https|grpc, redirect-to=URL, sticky, strip-path)",
        "Remove a route, by its host[/path]",
    ),
    (
        "--secret",
        "secret",
        "a secret exposed to the service; with source=NAME,env=VAR also as a variable",
        "Remove a secret",
    ),
    ("--sysctl", "list", "a sysctl option", "Remove a sysctl option"),
    ("--ulimit", "ulimit", "a ulimit option", "Remove a ulimit option"),
)
_REPEATED_IN_BOTH: tuple[tuple[str, str, str], ...] = (
    ("--cap-add", "list", "Add Linux capabilities"),
    ("--cap-drop", "list", "Drop Linux capabilities"),
    ("--log-opt", "env", "Logging driver options"),
    (
        "--pre-start",
        "command",
        'Command that must succeed in a one-off task before each rollout ("" for none)',
    ),
    ("--security-opt", "list", "Security options"),
)
# The types of -rm flags that take more than a name.
_REMOVE_TYPES = {"--publish": "published", "--placement-pref": "pref", "--route": "routed"}


def create_flags(function: Decorated) -> Decorated:
    """Adds every flag of `service create` to a command's function."""
    options = [_option(*flag) for flag in (*_CREATE_ONLY, *_SCALARS)]
    options.append(_option("--env-file", "list", "Read in a file of environment variables", many=True))
    options += [_option(name, kind, f"Add {what}", many=True) for name, kind, what, _ in _LISTS]
    return _decorate(function, options)


def update_flags(function: Decorated) -> Decorated:
    """Adds every flag of `service update` to a command's function."""
    options = [
        _option("--image", "string", "Service image tag"),
        _option("args_given --args", "command", "Service command args"),
        BoolFlag(["--force"], help="Force update even if no changes require it"),
        BoolFlag(["--rollback"], help="Rollback to previous specification"),
    ]
    # Without the defaults: what is not given stays as it is.
    options += [_option(name, kind, _DEFAULT.sub("", help_text)) for name, kind, help_text in _SCALARS]
    for declaration, kind, what, removal in _LISTS:
        name = declaration.split()[-1]
        options.append(_option(f"{name}-add", kind, f"Add or update {what}", many=True))
        options.append(_option(f"{name}-rm", _REMOVE_TYPES.get(name, "list"), removal, many=True))
    return _decorate(function, options)


def flag_names() -> frozenset[str]:
    """The long names of `service create`'s flags with a value."""
    return frozenset(name.split()[-1] for name, *_ in (*_CREATE_ONLY, *_SCALARS, *_LISTS))


def _option(declaration: str, kind: str, help_text: str, *, many: bool = False) -> click.Option:
    """Builds a click option of a type in _TYPES, with shell completion if the flag has one."""
    # Click's own default (a sentinel) becomes () for repeated options.
    name = declaration.split("--")[-1]
    offer = SERVICE_FLAGS.get(name.removesuffix("-add").removesuffix("-rm"))
    offered = for_flag(offer) if offer else None
    return click.Option(
        declaration.split(), type=_TYPES[kind], help=help_text, multiple=many, shell_complete=offered
    )


def _decorate(function: Decorated, options: list[click.Option]) -> Decorated:
    """Attaches these options, and those that `create` and `update` share, to the function, sorted by name."""
    options += [BoolFlag(declaration.split(), help=help_text) for declaration, help_text in _SWITCHES]
    options += [
        _option(declaration, kind, help_text, many=True) for declaration, kind, help_text in _REPEATED_IN_BOTH
    ]
    options += getattr(function, "__click_params__", [])
    options.sort(key=lambda option: max(option.opts, key=len))
    # Click reads this list from its end.
    function.__click_params__ = options[::-1]  # type: ignore[attr-defined]
    return function
