"""`status` prints notes without counting them as problems."""

import json

from click.testing import CliRunner

from swarmlet.api import pb
from swarmlet.cli.commands import status


def test_a_status_note_is_printed_and_does_not_change_the_exit_status(monkeypatch):
    report = pb.ListProblemsResponse(is_current=True, notes=["Memory cannot be limited on pi."])
    monkeypatch.setattr(status, "_list_problems", lambda *_: report)

    text, formatted = (CliRunner().invoke(status.status, flags) for flags in ([], ["--format", "json"]))

    assert text.exit_code == formatted.exit_code == 0
    assert text.output.startswith("All is well")
    assert text.output.endswith("Note: Memory cannot be limited on pi.\n")
    assert json.loads(formatted.output)["Notes"] == list(report.notes)
