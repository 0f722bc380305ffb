"""Lists Docker's swarm commands and flags in docs/reference/parity.md, computed from the commands here.

`python -m tools.parity` writes the document. Only what Docker has, and why something is
refused, is said here; whether a flag exists is asked of the command line, and which keys
of `deploy` count is asked of `stack config`.
"""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path

import click
from click.testing import CliRunner

from swarmlet.cli.root import cli

ROOT = Path(__file__).parents[1]
DOCUMENT = ROOT / "docs" / "reference" / "parity.md"

# Of the client of Docker 28.
FLAGS = {
    "swarm ca": "ca-cert ca-key cert-expiry detach external-ca quiet rotate",
    "swarm init": """
        advertise-addr autolock availability cert-expiry data-path-addr data-path-port default-addr-pool
        default-addr-pool-mask-length dispatcher-heartbeat external-ca force-new-cluster listen-addr
        max-snapshots snapshot-interval task-history-limit
    """,
    "swarm join": "advertise-addr availability data-path-addr listen-addr token",
    "swarm join-token": "quiet rotate",
    "swarm leave": "force",
    "swarm unlock": "",
    "swarm unlock-key": "quiet rotate",
    "swarm update": """
        autolock cert-expiry dispatcher-heartbeat external-ca max-snapshots snapshot-interval
        task-history-limit
    """,
    "service create": """
        cap-add cap-drop config constraint container-label credential-spec detach dns dns-option
        dns-search endpoint-mode entrypoint env env-file generic-resource group health-cmd
        health-interval health-retries health-start-interval health-start-period health-timeout host
        hostname init isolation label limit-cpu limit-memory limit-pids log-driver log-opt
        max-concurrent mode mount name network no-healthcheck no-resolve-image oom-score-adj
        placement-pref publish quiet read-only replicas replicas-max-per-node reserve-cpu
        reserve-memory restart-condition restart-delay restart-max-attempts restart-window
        rollback-delay rollback-failure-action rollback-max-failure-ratio rollback-monitor
        rollback-order rollback-parallelism secret stop-grace-period stop-signal sysctl tty ulimit
        update-delay update-failure-action update-max-failure-ratio update-monitor update-order
        update-parallelism user with-registry-auth workdir
    """,
    "service inspect": "format pretty",
    "service logs": """
        details follow no-resolve no-task-ids no-trunc raw since tail timestamps
    """,
    "service ls": "filter format quiet",
    "service ps": "filter format no-resolve no-trunc quiet",
    "service rm": "",
    "service rollback": "detach quiet",
    "service scale": "detach",
    "service update": """
        args cap-add cap-drop config-add config-rm constraint-add constraint-rm container-label-add
        container-label-rm credential-spec detach dns-add dns-option-add dns-option-rm dns-rm
        dns-search-add dns-search-rm endpoint-mode entrypoint env-add env-rm force
        generic-resource-add generic-resource-rm group-add group-rm health-cmd health-interval
        health-retries health-start-interval health-start-period health-timeout host-add host-rm
        hostname image init isolation label-add label-rm limit-cpu limit-memory limit-pids
        log-driver log-opt max-concurrent mount-add mount-rm network-add network-rm no-healthcheck
        no-resolve-image oom-score-adj placement-pref-add placement-pref-rm publish-add publish-rm
        quiet read-only replicas replicas-max-per-node reserve-cpu reserve-memory restart-condition
        restart-delay restart-max-attempts restart-window rollback rollback-delay
        rollback-failure-action rollback-max-failure-ratio rollback-monitor rollback-order
        rollback-parallelism secret-add secret-rm stop-grace-period stop-signal sysctl-add sysctl-rm
        tty ulimit-add ulimit-rm update-delay update-failure-action update-max-failure-ratio
        update-monitor update-order update-parallelism user with-registry-auth workdir
    """,
    "node demote": "",
    "node inspect": "format pretty",
    "node ls": "filter format quiet",
    "node promote": "",
    "node ps": "filter format no-resolve no-trunc quiet",
    "node rm": "force",
    "node update": "availability label-add label-rm role",
    "secret create": "driver label template-driver",
    "secret inspect": "format pretty",
    "secret ls": "filter format quiet",
    "secret rm": "",
    "config create": "label template-driver",
    "config inspect": "format pretty",
    "config ls": "filter format quiet",
    "config rm": "",
    "network connect": "alias driver-opt gw-priority ip ip6 link link-local-ip",
    "network create": """
        attachable aux-address config-from config-only driver gateway ingress internal ip-range
        ipam-driver ipam-opt ipv4 ipv6 label opt scope subnet
    """,
    "network disconnect": "force",
    "network inspect": "format verbose",
    "network ls": "filter format no-trunc quiet",
    "network prune": "filter force",
    "network rm": "force",
    "stack config": "compose-file skip-interpolation",
    "stack deploy": "compose-file detach prune quiet resolve-image with-registry-auth",
    "stack ls": "format",
    "stack ps": "filter format no-resolve no-trunc quiet",
    "stack rm": "detach",
    "stack services": "filter format quiet",
}
_WINDOWS = "which is for Windows containers"
_EXTERNAL_CA = "as managers sign all certificates; `swarm ca --rotate --ca-cert` takes your own root"
REFUSED = {
    **{(f"swarm {command}", "external-ca"): _EXTERNAL_CA for command in ("ca", "init", "update")},
    ("service create", "credential-spec"): _WINDOWS,
    ("service update", "credential-spec"): _WINDOWS,
    ("secret create", "driver"): "which is for secrets in a plugin; here the managers store them",
}
REFUSED_COMMANDS = {
    "network connect": "use `docker network connect` on the container's node",
    "network disconnect": "use `docker network disconnect` on the container's node",
}
BETTER = {
    ("service update", "health-start-interval"): "Docker's client accepts it without effect",
    ("service update", "max-concurrent"): "Docker's client accepts it without effect",
}

_ROLLOUT = {
    "parallelism": 2,
    "delay": "1s",
    "failure_action": "pause",
    "monitor": "1s",
    "max_failure_ratio": 0.5,
    "order": "start-first",
}
# Every key that Docker's client has a use for under `deploy`.
DEPLOY = {
    "mode": "replicated",
    "replicas": 2,
    "endpoint_mode": "vip",
    "labels": {"a": "b"},
    "placement": {
        "constraints": ["node.role==worker"],
        "preferences": [{"spread": "node.labels.zone"}],
        "max_replicas_per_node": 1,
    },
    "resources": {
        "limits": {"cpus": "1", "memory": "64M", "pids": 5},
        "reservations": {
            "cpus": "1",
            "memory": "64M",
            "generic_resources": [{"discrete_resource_spec": {"kind": "gpu", "value": 1}}],
        },
    },
    "restart_policy": {"condition": "any", "delay": "5s", "max_attempts": 3, "window": "1m"},
    "update_config": _ROLLOUT,
    "rollback_config": _ROLLOUT,
}
# JSON is YAML.
PROJECT = json.dumps({"services": {"web": {"image": "web", "deploy": DEPLOY}}})


def options_here(path: str) -> list[click.Option] | None:
    """Those of a command; None where there is no such command."""
    command: click.Command | None = cli
    for word in path.split():
        assert isinstance(command, click.Group)
        command = command.get_command(click.Context(command), word)
        if command is None:
            return None
    assert command is not None
    return [param for param in command.params if isinstance(param, click.Option)]


def flags_here(path: str) -> set[str]:
    """The long ones, without their dashes."""
    return {name[2:] for option in options_here(path) or () for name in option.opts if name.startswith("--")}


def taken(path: str) -> set[str]:
    """Those of Docker that do something here."""
    return {flag for flag in FLAGS[path].split() if (path, flag) not in REFUSED} & flags_here(path)


def deploy_keys(value: object, path: str = "") -> Iterator[str]:
    """Of a `deploy` section, with those above them: `resources.limits.cpus`."""
    if path in ("labels", "resources.reservations.generic_resources", "placement.preferences"):
        yield path
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield from deploy_keys(inner, f"{path}.{key}" if path else key)
    else:
        yield path


def deploy_keys_here() -> set[str]:
    """Those that `stack config` gives back."""
    if options_here("stack config") is None:
        return set()
    import yaml

    shown = CliRunner().invoke(cli, ["stack", "config", "-c", "-"], input=PROJECT)
    assert shown.exit_code == 0, shown.output
    return set(deploy_keys(yaml.safe_load(shown.stdout)["services"]["web"].get("deploy", {})))


def document() -> str:
    parts = [_HEAD]
    noun = ""
    for path, flags in FLAGS.items():
        if path.split()[0] != noun:
            noun = path.split()[0]
            parts.append(f"\n## {noun}\n")
        first, *remarks = _command(path, flags.split())
        parts += [f"- **`{path}`**: {first}", *(f"    {remark}" for remark in remarks)]
    desired, here = set(deploy_keys(DEPLOY)), deploy_keys_here()
    keys = [*_line("as in Docker", desired & here), *_line("not yet", desired - here)]
    parts.append("\n".join(["\n## `deploy` in Compose files\n", *keys]) + "\n")
    return "\n".join(parts)


_HEAD = """# Docker's commands, flag by flag

Every swarm command and flag of Docker 28, generated by `python -m tools.parity`. The flags after a command
work as in Docker: tests compare the specs that both command lines create.
[Compared](compared.md#what-behaves-differently) lists where the behaviour differs."""


def _command(path: str, dockers: list[str]) -> Iterator[str]:
    """The flags that work as in Docker, and then a list of remarks."""
    if path in REFUSED_COMMANDS:
        yield f"refused: {REFUSED_COMMANDS[path]}"
        return
    if options_here(path) is None:
        yield "not yet"
        return
    here = flags_here(path)
    refused = [flag for flag in dockers if (path, flag) in REFUSED]
    better = [flag for flag in dockers if (path, flag) in BETTER and flag in here]
    same = taken(path) - {*better}
    yield _listed(same, "--") or "no flags"
    for flag in better:
        yield f"- works here: `--{flag}`; {BETTER[path, flag]}"
    for flag in refused:
        yield f"- refused: `--{flag}`, {REFUSED[path, flag]}"
    yield from _line("not yet", set(dockers) - here - set(refused), dashes="--")
    yield from _line("only here", here - set(dockers), dashes="--")


def _line(what: str, names: Iterable[str], dashes: str = "") -> list[str]:
    listed = _listed(names, dashes)
    return [f"- {what}: {listed}"] if listed else []


def _listed(names: Iterable[str], dashes: str) -> str:
    return ", ".join(f"`{dashes}{name}`" for name in sorted(names))


if __name__ == "__main__":
    DOCUMENT.write_text(document())
