"""Chains of our own in iptables' tables, which leave all others alone. Each table is written in one
transaction.

Where methods take tables, "nat" means our chain in that table for the usual hook, and "nat POSTROUTING" our
chain for another hook, which has the hook in its name.

The first write chooses a variant that the kernel accepts, for the whole process: it tries the system's
`iptables`, which the engine uses too, then nf_tables, then legacy. The command runs in the namespace of the
calling thread.
"""

import re
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import ClassVar

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.netfilter.rulestate import RuleState, rule_state
from swarmlet.network.virtual_services import BalancerFailed

USERS_CHAIN = "DOCKER-USER"
"""Made by the engine. Users put their own rules for forwarded packets there, also for published ports."""
_VARIANTS = ("iptables", "iptables-nft", "iptables-legacy")
_COMMAND_TIMEOUT_SECONDS = 60.0
_LOCK_TIMEOUT_SECONDS = 10
_ERROR_TEXT_MAX = 500
_HOOKS = "PREROUTING|INPUT|FORWARD|OUTPUT|POSTROUTING"


@dataclass(frozen=True)
class Rules:
    """The iptables rules of one chain."""

    condition: str
    """Which packets go through the chain, as iptables matches."""
    rules: Sequence[str]
    """Matches and targets, one rule each."""


class Iptables:
    """The chains `chain` and `chain`-HOOK in the tables that are written. Blocking."""

    _variant: ClassVar[str | None] = None

    def __init__(
        self, chain: str, hook: str = "OUTPUT", *, behind: str = "", ahead_of: Sequence[str] = ()
    ) -> None:
        """`hook`: the built-in chain that jumps to ours, before everything else in it.

        `behind`: another program's chain. If `hook` jumps to it, our jump comes directly after that one.
        If it exists without that jump, as after a reload of the firewall, our chain begins with one.
        `ahead_of`: other programs' chains. If a jump to one gets in front of ours, `settle` moves ours up.
        """
        self._behind = behind
        self._bypassed: dict[str, set[str]] = {}
        """By variant: the tables that have the chain `behind`, but no jump to it in `hook`."""
        self._earlier_jump = f"-A {hook} -j {behind}" if behind else None
        self._later_jumps = {f"-A {hook} -j {other}" for other in ahead_of}
        self._rules_ahead: dict[str, dict[str, int]] = {}
        """By variant and table: how many rules of `hook` stay in front of our jump, if any."""
        self._is_misplaced = False
        self._chain = chain
        self._hook = hook
        chain_pattern = rf"{chain}(?:-(?:{_HOOKS}))?"
        self._ours = re.compile(rf"-A {chain_pattern} |-A (?:{_HOOKS}) .*-[jg] {chain_pattern}$")
        self._present: dict[str, frozenset[str]] | None = None
        self._rule_state: RuleState | None = None
        """The state of all rules when `_present` was read."""
        self._tables: Mapping[str, Rules] | None = None
        self._written: frozenset[str] = frozenset()
        """Our rules as the kernel listed them after `_tables` was written."""

    def read(self) -> frozenset[str]:
        """Returns our rules, each with its table in front. Raises BalancerFailed.

        Before the first write, looks in every variant that a predecessor may have used.
        """
        state = rule_state()
        if self._present is None or state != self._rule_state:
            self._present = self._list_rules() if self._earlier_jump or state.may_have(self._chain) else {}
            self._rule_state = state
        return frozenset().union(*self._present.values())

    def differing(self) -> int:
        """How many rules differ from what was written; 0 before the first write. Raises BalancerFailed."""
        return 0 if self._tables is None else len(self.read() ^ self._written)

    def settle(self, tables: Mapping[str, Rules], *, verify: bool = True) -> int:
        """Writes these rules if they are new or, with `verify`, if another program has changed them.

        Returns how many rules other programs had changed. Raises as `write`.
        """
        broken = self.differing() if verify else 0
        if broken or self._is_misplaced or tables != self._tables:
            self.write(tables)
        return broken

    def write(self, tables: Mapping[str, Rules]) -> frozenset[str]:
        """Replaces our rules as they were last read or written. Returns them as they are listed now.

        Raises BalancerFailed, also if another program has removed rules of ours since; a table is written
        whole or not at all. Raises FailedPrecondition if iptables is not installed.
        """
        if self._present is None:
            self.read()
        current, self._present, self._tables = self._present or {}, None, None
        refusal: FailedPrecondition | None = None
        # A variant that has the chain to stay behind is the one that filters.
        preferred = sorted(_VARIANTS, key=lambda variant: not self._rules_ahead.get(variant))
        for variant in preferred if self._variant is None else (self._variant,):
            try:
                restore(variant, self._replacement(variant, tables, current.get(variant, ())))
            except FailedPrecondition as error:
                # A kernel without nf_tables for IPv4 reads as empty and refuses the first write.
                refusal = refusal or error
            else:
                Iptables._variant = variant
                self._written, self._tables = self.read(), tables
                return self._written
        assert refusal is not None
        raise refusal

    def remove(self, tables: Iterable[str]) -> frozenset[str]:
        """Removes the chains from these tables. Returns what was there. Idempotent."""
        there = self.read()
        self._tables = None
        for variant, present_rules in (self._present or {}).items():
            # `iptables` is another name for one of the other variants, so the rules may be gone by now.
            current = present_rules and self._saved(variant)
            if not current:
                continue
            text = []
            for name in tables:
                table, _, chain = self._locate_chain(name)
                text += [f"*{table}", f":{chain} - [0:0]", *self._jump_deletions(name, current)]
                text += [f"-X {chain}", "COMMIT"]
            restore(variant, "\n".join(text) + "\n")
        self._present = None
        return there

    def _list_rules(self) -> dict[str, frozenset[str]]:
        """Reads our rules by iptables variant: the chosen one, or all of them before the first write."""
        if self._variant is not None:
            return {self._variant: self._saved(self._variant)}
        current = {}
        for variant in _VARIANTS:
            with suppress(FailedPrecondition):
                current[variant] = self._saved(variant)
        return current

    def _replacement(self, variant: str, tables: Mapping[str, Rules], current: Iterable[str]) -> str:
        """Returns the input for iptables-restore that replaces our `current` rules with `tables`."""
        lines = []
        for name, desired in tables.items():
            table, hook, chain = self._locate_chain(name)
            # This line creates our chain, or empties an existing one.
            lines += [f"*{table}", f":{chain} - [0:0]", *self._jump_deletions(name, current)]
            if hook == self._hook and table in self._bypassed.get(variant, ()):
                lines.append(f"-A {chain} -j {self._behind}")
            lines += [f"-A {chain} {rule}" for rule in desired.rules]
            ahead = self._rules_ahead.get(variant, {}).get(table, 0) if hook == self._hook else 0
            lines += [f"-I {hook} {ahead + 1} {desired.condition} -j {chain}", "COMMIT"]
        return "\n".join(lines) + "\n"

    def _locate_chain(self, name: str) -> tuple[str, str, str]:
        """Returns the table, the hook, and our chain that it jumps to."""
        table, _, hook = name.partition(" ")
        return table, hook or self._hook, f"{self._chain}-{hook}" if hook else self._chain

    def _jump_deletions(self, name: str, current: Iterable[str]) -> list[str]:
        """The commands that remove our jumps from a built-in chain."""
        table, hook, _ = self._locate_chain(name)
        before = f"{table} -A {hook} "
        return [f"-D {hook} {rule[len(before) :]}" for rule in current if rule.startswith(before)]

    def _saved(self, variant: str) -> frozenset[str]:
        """Returns our rules from iptables-save, and notes where our jump belongs and whether it is there."""
        saved_rules = set()
        hooked: dict[str, list[str]] = defaultdict(list)
        bypassed = self._bypassed[variant] = set()
        table = ""
        for line in save(variant).splitlines():
            if line.startswith("*"):
                table = line[1:]
            elif line.startswith(f":{self._behind} "):
                bypassed.add(table)
            elif line == self._earlier_jump:
                bypassed.discard(table)
            elif self._ours.match(line):
                saved_rules.add(f"{table} {line}")
            if line.startswith(f"-A {self._hook} "):
                hooked[table].append(line)
        self._rules_ahead[variant], self._is_misplaced = {}, False
        for table, rules in hooked.items():
            others = [rule for rule in rules if not self._ours.match(rule)]
            ahead = others.index(self._earlier_jump) + 1 if self._earlier_jump in others else 0
            if ahead:
                self._rules_ahead[variant][table] = ahead
            has_own_jump = f"{table} -A {self._chain} -j {self._behind}" in saved_rules
            for index in (index for index, rule in enumerate(rules) if self._ours.match(rule)):
                self._is_misplaced |= index < ahead or not self._later_jumps.isdisjoint(rules[ahead:index])
                self._is_misplaced |= has_own_jump != (table in bypassed)
        return frozenset(saved_rules)


def save(variant: str) -> str:
    """Returns all rules of a variant, such as "ip6tables-nft". Raises FailedPrecondition."""
    return _run([f"{variant}-save"], "")


def restore(variant: str, text: str) -> None:
    """Applies `text` with the variant's iptables-restore, without flushing other rules. Raises as `save`."""
    _run([f"{variant}-restore", "--noflush", "--wait", str(_LOCK_TIMEOUT_SECONDS)], text)


def has_iptables() -> bool:
    """Whether iptables is installed.

    Without the program, no engine on this host can drop forwarded packets with it either.
    """
    return shutil.which("iptables-save") is not None


def _run(command: Sequence[str], text: str) -> str:
    """Runs a command with `text` as input, and returns its output. Raises FailedPrecondition on failure."""
    try:
        done = subprocess.run(
            command,
            input=text,
            capture_output=True,
            text=True,
            # Comments in other programs' rules may not be UTF-8.
            errors="surrogateescape",
            check=False,
            timeout=_COMMAND_TIMEOUT_SECONDS,
        )
    except FileNotFoundError as error:
        raise FailedPrecondition(f"{command[0]} is missing; install the package iptables") from error
    except subprocess.TimeoutExpired as error:
        raise BalancerFailed(f"{command[0]} did not end within {_COMMAND_TIMEOUT_SECONDS:.0f} s") from error
    if done.returncode != 0:
        reason = " ".join(done.stderr.split())[:_ERROR_TEXT_MAX]
        raise BalancerFailed(f"{command[0]} refused a change: {reason}")
    return done.stdout
