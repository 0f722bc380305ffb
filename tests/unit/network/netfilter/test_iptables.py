"""What is read of a firewall that other programs and people write to as well."""

from pathlib import Path

import pytest

from swarmlet.network.netfilter import iptables
from swarmlet.network.netfilter.iptables import Iptables
from swarmlet.network.netfilter.rulestate import RuleState

SAVED = """#!/bin/sh
printf '*filter\\n'
printf -- '-A INPUT -m comment --comment "B\\374ro" -j ACCEPT\\n'
printf -- '-A SWARMLET -j DROP\\n'
"""


def test_rule_comments_of_other_programs_may_be_in_any_encoding(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "iptables-save"
    program.write_text(SAVED)
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(Iptables, "_variant", None)
    monkeypatch.setattr(iptables, "rule_state", lambda: RuleState(0, (b"SWARMLET",)))

    assert Iptables("SWARMLET").read() == {"filter -A SWARMLET -j DROP"}
