"""The text of `status` fits on a screen, even if no two problems are alike."""

import math

import pytest

from swarmlet.api import pb
from swarmlet.cli.output.status import StatusText
from tests.builders import NOW


def problems(count, **fields):
    texts = {"severity": "critical", "reason": "a cause\nand more", "advice": "Do this. " * 12}
    return [pb.ListedProblem(title=f"problem {number}", **texts, **fields) for number in range(count)]


@pytest.mark.parametrize("columns", [0, 80])
@pytest.mark.parametrize(("count", "effects"), [(1, 40), (5, 0), (120, 0), (120, 40)])
def test_a_shortened_report_shows_the_worst_problem_the_outage_and_a_hint_at_the_all_flag(
    count, effects, columns
):
    report = pb.ListProblemsResponse(
        problems=problems(count, consequences=problems(effects)),
        under_way=[f"step {number}" for number in range(30)],
        services=9,
        down_services=list("abcde"),
        is_current=True,
    )
    text = StatusText(report, NOW, columns)

    lines = text.screen()

    assert sum(math.ceil(len(line) / (columns or 999)) or 1 for line in lines) <= 20
    assert lines[0] == "Critical: problem 0" and "Remedy:" in "".join(lines) and "--all" in lines[-1]
    assert "5 of 9 services are down: a, b, c and 2 more." in lines
    assert "".join(text.complete()).count("a cause") == count * (1 + effects)


def test_a_report_that_fits_is_not_shortened():
    text = StatusText(pb.ListProblemsResponse(problems=problems(2, consequences=problems(1))), NOW)

    assert text.screen() == text.complete()


def test_status_does_not_report_no_problems_during_an_outage():
    report = pb.ListProblemsResponse(services=2, down_services=["db"], under_way=["a start"], is_current=True)

    assert StatusText(report, NOW).screen() == ["1 of 2 services is down: db.", "Under way: a start"]
