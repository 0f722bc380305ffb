"""The settings of a service: as the user means them, as flags, and as a part of a Compose file."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

import yaml

GOOD = "ok"
BAD = ("reject", "badstart", "crash")
"""The repositories of images that cannot be pulled, cannot start, or crash within the monitor time."""
BAD_SERVERS = ("exit0", "oom", "deaf", "sick", "late")
"""Those of programs that exit with 0 at once, are killed for memory, never listen where they can be reached,
fail every health check after the first, or crash after the monitor time."""
PORT = 8080
SECRET = "key"
MIGRATION = "migrate"
SEED = "seed"
"""A service that completes, although its file declares no job and nothing waits for its completion."""
PROXY = "proxy"
VOLUME = "uploads"
UPDATE_DELAY_SECONDS = 25


class Trait(NamedTuple):
    """A setting that a service keeps for life. Without `flags`, only a file can have it."""

    flags: str
    compose: str
    excludes: tuple[str, ...] = ()


def _rollout_trait(kind: str, key: str, value: object, *excludes: str) -> Trait:
    """Returns a setting of updates or of rollbacks, as `kind` says."""
    flag = f"--{kind}-{key.replace('_', '-')} {value}"
    return Trait(flag, f"deploy: {{{kind}_config: {{{key}: {value}}}}}", excludes)


_OF_REPLICAS = ("one_per_node", "slot_in_hostname", "budget", "no_outage")
_OF_UPDATES = ("start_first", "rolls_back", "canary", "delay", "pairs", "monitor", "tolerant", "pre_start")
OF_ROLLBACKS = ("rollback_start_first", "rollback_delay", "rollback_pairs", "rollback_monitor")
_OF_RESTARTS = ("on_failure", "no_restart", "attempts", "backoff")
_NOT_FOR_WORK = (*_OF_REPLICAS, *_OF_UPDATES, *OF_ROLLBACKS, *_OF_RESTARTS, "global", "route", "listens")
_NOT_FOR_JOBS = (*_NOT_FOR_WORK, "one_shot", "periodic")
TRAITS = {
    "start_first": _rollout_trait("update", "order", "start-first"),
    "rollback_start_first": _rollout_trait("rollback", "order", "start-first"),
    "delay": _rollout_trait("update", "delay", f"{UPDATE_DELAY_SECONDS}s"),
    "rollback_delay": _rollout_trait("rollback", "delay", f"{UPDATE_DELAY_SECONDS}s"),
    "pairs": _rollout_trait("update", "parallelism", 2),
    "rollback_pairs": _rollout_trait("rollback", "parallelism", 2),
    "monitor": _rollout_trait("update", "monitor", "7s"),
    "rollback_monitor": _rollout_trait("rollback", "monitor", "7s"),
    "tolerant": _rollout_trait("update", "max_failure_ratio", 0.4, "no_outage"),
    "rolls_back": Trait(
        "--update-failure-action rollback", "deploy: {update_config: {failure_action: rollback}}"
    ),
    "canary": Trait("--update-canary 1", "x-swarmlet: {update_canary: 1}"),
    "pre_start": Trait("--pre-start migrate", "pre_start: [{command: migrate}]"),
    "route": Trait("", "x-swarmlet: {routes: ['shop.invalid:8000']}"),
    "uploads": Trait(
        "", f"volumes: ['{VOLUME}:/uploads']", ("global", "start_first", "rollback_start_first")
    ),
    "profile": Trait("", "profiles: [test]"),
    "runs_once": Trait("", "{environment: {WORK: '1'}, deploy: {restart_policy: {condition: none}}}"),
    "one_per_node": Trait("--replicas-max-per-node 1", "deploy: {placement: {max_replicas_per_node: 1}}"),
    "slot_in_hostname": Trait("--hostname web{{.Task.Slot}}", "hostname: 'web{{.Task.Slot}}'"),
    "budget": Trait("--max-unavailable 1", "x-swarmlet: {max_unavailable: 1}"),
    "no_outage": Trait(
        "--max-unavailable 0 --update-order start-first",
        "{x-swarmlet: {max_unavailable: 0}, deploy: {update_config: {order: start-first}}}",
        ("one_per_node", "budget", "no_restart"),
    ),
    "listens": Trait("--env LISTEN=80", "environment: {LISTEN: '80'}"),
    "attempts": Trait("--restart-max-attempts 2", "deploy: {restart_policy: {max_attempts: 2}}"),
    "backoff": Trait("--restart-max-delay 8s", "x-swarmlet: {restart_max_delay: 8s}"),
    "one_shot": Trait(
        "--restart-condition on-failure --env WORK=1",
        "{environment: {WORK: '1'}, deploy: {restart_policy: {condition: on-failure}}}",
        _NOT_FOR_WORK,
    ),
    "periodic": Trait(
        "--restart-delay 24h --env WORK=1",
        "{environment: {WORK: '1'}, deploy: {restart_policy: {condition: any, delay: 24h}}}",
        (*_NOT_FOR_WORK, "one_shot"),
    ),
    "on_failure": Trait(
        "--restart-condition on-failure", "deploy: {restart_policy: {condition: on-failure}}"
    ),
    "no_restart": Trait(
        "--restart-condition none", "deploy: {restart_policy: {condition: none}}", ("on_failure",)
    ),
    "global": Trait("--mode global", "deploy: {mode: global}", _OF_REPLICAS),
    "job": Trait("--mode replicated-job", "deploy: {mode: replicated-job}", _NOT_FOR_JOBS),
    "global_job": Trait("--mode global-job", "deploy: {mode: global-job}", (*_NOT_FOR_JOBS, "job")),
    "cron": Trait(
        "--mode replicated-job --cron '* * * * *'",
        "{deploy: {mode: replicated-job}, x-swarmlet: {cron: '* * * * *'}}",
        (*_NOT_FOR_JOBS, "job", "global_job"),
    ),
}


def is_good(image: str) -> bool:
    return image.partition(":")[0] not in (*BAD, *BAD_SERVERS)


@dataclass(frozen=True)
class Settings:
    image: str
    replicas: int = 1
    """0 in the global modes."""
    constraints: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    """Without a project's default network."""
    has_port: bool = False
    secret: str = ""
    """Its data."""
    label: str = ""
    traits: frozenset[str] = frozenset()

    def has(self, *traits: str) -> bool:
        """Whether it has one of these traits."""
        return not self.traits.isdisjoint(traits)

    @property
    def is_job(self) -> bool:
        """Whether its containers are meant to complete, in whichever mode."""
        return self.has("job", "global_job", "cron", "one_shot", "periodic", "runs_once")

    @property
    def may_give_up(self) -> bool:
        """Whether a replica that fails may get no further container."""
        return self.has("no_restart", "attempts")

    @property
    def quality(self) -> str:
        return self.image.partition(":")[0]

    @property
    def is_global(self) -> bool:
        return self.has("global", "global_job")

    @property
    def release(self) -> object:
        """What a container runs with."""
        return self.image, self.secret, self.networks, self.has_port

    def batch(self, *, is_rollback: bool) -> int:
        return 2 if self.has("rollback_pairs" if is_rollback else "pairs") else 1

    def starts_first(self, *, is_rollback: bool) -> bool:
        return self.has("no_outage", "rollback_start_first" if is_rollback else "start_first")

    def create_flags(self) -> str:
        flags = [TRAITS[trait].flags for trait in sorted(self.traits)]
        flags += [f"--replicas {self.replicas}"] * (not self.is_global)
        flags += [f"--constraint {constraint}" for constraint in self.constraints]
        flags += [f"--publish {PORT}:80"] * self.has_port + [f"--secret {SECRET}"] * bool(self.secret)
        return " ".join(flags)

    def update_flags(self, changes: dict[str, Any]) -> str:
        """Returns the flags of `service update` that give these fields new values."""
        forms = {"image": "--image {}", "label": "--label-add build={}"}
        flags = [form.format(changes[name]) for name, form in forms.items() if name in changes]
        wanted = changes.get("constraints", self.constraints)
        flags += [f"--constraint-add {rule}" for rule in wanted if rule not in self.constraints]
        flags += [f"--constraint-rm {rule}" for rule in self.constraints if rule not in wanted]
        if changes.get("has_port", self.has_port) != self.has_port:
            flags.append("--publish-rm 80" if self.has_port else f"--publish-add {PORT}:80")
        return " ".join(flags)

    def compose(self, needs: Iterable[str]) -> dict[str, Any]:
        """Returns the service's entry in a Compose file. `needs` are its dependencies."""
        deploy: dict[str, Any] = {"placement": {"constraints": list(self.constraints)}}
        if self.label:
            deploy["labels"] = {"build": self.label}
        if not self.is_global:
            deploy["replicas"] = self.replicas
        if not self.is_job:
            deploy["restart_policy"] = {"condition": "any"}
        conditions = {MIGRATION: "service_completed_successfully", SEED: "service_started"}
        entry = {
            "image": self.image,
            "deploy": deploy,
            "networks": ["default", *self.networks],
            "ports": [f"{PORT}:80"] * self.has_port,
            "secrets": [SECRET] * bool(self.secret),
            "depends_on": {key: {"condition": conditions.get(key, "service_healthy")} for key in needs},
        }
        for trait in sorted(self.traits):
            _merge(entry, yaml.safe_load(TRAITS[trait].compose))
        return entry

    def __str__(self) -> str:
        words = [self.image, f"x{self.replicas}", *self.constraints, *self.networks, "port" * self.has_port]
        return " ".join(filter(None, [*words, self.secret, self.label, *sorted(self.traits)]))


def _merge(entry: dict[str, Any], addition: dict[str, Any]) -> None:
    for key, value in addition.items():
        if isinstance(value, dict):
            _merge(entry.setdefault(key, {}), value)
        else:
            entry[key] = value
