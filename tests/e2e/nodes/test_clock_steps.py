"""Real daemons whose clocks are set, or differ: durations keep their length, and messages name the clock."""

import json
import os
import signal
import time
from datetime import UTC, datetime, timedelta

import pytest

from tests.e2e.fake_clocks import MANAGERS, WITH_WORKERS, HostCommands, Hosts
from tests.e2e.fake_clocks import hosts as hosts

ALONE = "manager1"


def create(on: HostCommands, name: str, *flags: str, script: str = "") -> None:
    script = script or f"echo $$ >> {on.directory}/{name}; exec sleep 600"
    on.swarmlet(
        "service", "create", "-d", "--no-resolve-image", "--name", name, *flags, "x", "sh", "-c", script
    )


def starts(on: HostCommands, name: str) -> list[int]:
    """The process ids of the service's tasks so far."""
    path = on.directory / name
    return [int(word) for word in path.read_text().split()] if path.exists() else []


def until_started(on: HostCommands, name: str, count: int) -> None:
    on.until(lambda: len(starts(on, name)) == count, f"{count} starts of {name}")
    on.until(lambda: any(state.startswith("Running") for state in history(on, name)), f"{name} runs")


def history(on: HostCommands, name: str) -> list[str]:
    return on.swarmlet("service", "ps", "--format", "{{.CurrentState}}", name).splitlines()


def inspected(on: HostCommands, name: str) -> dict:
    return json.loads(on.swarmlet("service", "inspect", name))[0]


def step(hosts: Hosts, offset: timedelta) -> None:
    """Sets the only manager's clock, and waits until it has noticed."""
    before = hosts.log(ALONE).count("clock was stepped")
    hosts.set_clock(offset, ALONE)
    HostCommands.until(lambda: hosts.log(ALONE).count("clock was stepped") > before, "the step is noticed")


def step_to(hosts: Hosts, moment: datetime) -> None:
    step(hosts, timedelta(seconds=moment.timestamp() - time.time()))


def until_said(on: HostCommands, words: str, *command: str) -> str:
    said = [""]

    def has_said() -> bool:
        done = on._run(["--timeout", "3s", *command], os.environ | {"SWARMLET_HOST": on.host}, "", 60)
        said[0] = " ".join((done.stdout + done.stderr).split())
        return words in said[0]

    try:
        on.until(has_said, f"{command[0]} says: {words}", timeout=90)
    finally:
        print(said[0])  # noqa: T201 - shown if the test fails
    return said[0]


def test_a_clock_step_neither_ends_update_monitoring_nor_reorders_tasks(hosts: Hosts) -> None:
    on = hosts.form([ALONE])
    create(
        on, "one", "--update-monitor", "5m", "--update-failure-action", "rollback", "--restart-delay", "0s"
    )
    until_started(on, "one", 1)
    on.swarmlet("service", "update", "-d", "--no-resolve-image", "--env-add", "A=1", "one")
    until_started(on, "one", 2)

    step(hosts, timedelta(minutes=10))
    os.kill(starts(on, "one")[-1], signal.SIGKILL)

    on.until(lambda: inspected(on, "one")["UpdateStatus"]["State"] == "rollback_completed", "a rollback")
    step(hosts, timedelta(0))
    count = len(starts(on, "one"))
    os.kill(starts(on, "one")[-1], signal.SIGKILL)
    until_started(on, "one", count + 1)
    assert history(on, "one")[0].startswith("Running")


@pytest.mark.slow
def test_a_nightly_job_runs_once_although_the_clock_is_set_back(hosts: Hosts) -> None:
    on = hosts.form([ALONE])
    due = datetime.now(UTC).replace(hour=3, minute=0, second=0, microsecond=0) + timedelta(days=2)
    step_to(hosts, due - timedelta(minutes=5))
    job = ("--mode", "replicated-job", "--cron", "0 3 * * *")
    create(on, "nightly", *job, script=f"echo 1 >> {on.directory}/nightly")
    step_to(hosts, due - timedelta(seconds=3))
    on.until(lambda: starts(on, "nightly"), "the run of 03:00")

    step_to(hosts, due - timedelta(minutes=10))
    create(on, "witness", *job, script=f"echo 1 >> {on.directory}/witness")
    step_to(hosts, due - timedelta(seconds=3))
    on.until(lambda: starts(on, "witness"), "03:00 again")

    assert inspected(on, "nightly")["JobStatus"]["JobIteration"]["Index"] == 1
    assert len(starts(on, "nightly")) == 1


@pytest.mark.slow
def test_status_lists_a_skewed_clock_until_it_is_corrected(hosts: Hosts) -> None:
    on = hosts.form(WITH_WORKERS)

    hosts.set_clock(timedelta(minutes=10), "worker2")
    until_said(on, "The clock of worker2 is 10 min ahead of that of the leader, manager1", "status")

    hosts.set_clock(timedelta(0), "worker2")
    until_said(on, "All is well", "status")


@pytest.mark.slow
def test_a_manager_that_boots_in_1970_is_not_told_to_force_a_new_cluster(hosts: Hosts) -> None:
    on = hosts.form(MANAGERS)
    hosts.power_off("manager3")

    hosts.set_year_1970("manager3")
    hosts.boot("manager3")

    behind = hosts.on("manager3")
    for command in (("node", "ls"), ("system", "info"), ("status",)):
        said = until_said(behind, "manager2 answers, but its certificate is not valid yet", *command)
        assert "1970-01-01" in said and "--force-new-cluster" not in said
    until_said(on, "It answers, but refuses manager1", "status")
    hosts.set_clock(timedelta(0), "manager3")
    until_said(on, "All is well", "status")


@pytest.mark.slow
def test_a_sole_manager_that_boots_in_1970_reports_its_clock(hosts: Hosts) -> None:
    on = hosts.form([ALONE])
    hosts.power_off(ALONE)

    hosts.set_year_1970(ALONE)
    hosts.boot(ALONE)

    said = until_said(on, "Node manager1 is down", "status")
    assert "The clock of manager1 shows 1970-01-01" in said and "does not respond" not in said
    hosts.set_clock(timedelta(0), ALONE)
    until_said(on, "All is well", "status")


@pytest.mark.slow
def test_a_leader_whose_clock_is_a_year_ahead_is_reported_on_all_managers(hosts: Hosts) -> None:
    on = hosts.form(MANAGERS)
    listed = on.swarmlet("node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}").splitlines()
    leader = next(line.split()[0] for line in listed if "Leader" in line)
    other = next(name for name in MANAGERS if name != leader)

    hosts.set_clock(timedelta(days=365), leader)

    until_said(hosts.on(leader), f"The clock of {other} is 365 days behind", "status")
    said = until_said(hosts.on(other), "is 365 days behind", "status")
    assert "does not have a leader" not in said
    hosts.set_clock(timedelta(0), leader)
    until_said(hosts.on(other), "All is well", "status")


@pytest.mark.slow
def test_daily_cron_jobs_run_once_in_the_repeated_hour_when_dst_ends(hosts: Hosts) -> None:
    on = hosts.form([ALONE], "--cert-expiry", "87600h")
    year = datetime.now(UTC).year + 1
    sunday = next(day for day in range(25, 32) if datetime(year, 10, day, tzinfo=UTC).weekday() == 6)
    first = datetime(year, 10, sunday, 0, 30, tzinfo=UTC)
    step_to(hosts, first - timedelta(minutes=5))
    for name, cron in (("five", "30 2 * * *"), ("six", "0 30 2 * * *"), ("hourly", "30 * * * *")):
        job = ("--mode", "replicated-job", "--cron", cron, "--cron-timezone", "Europe/Berlin")
        create(on, name, *job, script=f"echo 1 >> {on.directory}/{name}")

    for runs, due in enumerate((first, first + timedelta(hours=1)), 1):
        step_to(hosts, due - timedelta(seconds=3))
        on.until(lambda runs=runs: len(starts(on, "hourly")) == runs, "02:30 in Berlin")

    assert [inspected(on, name)["JobStatus"]["JobIteration"]["Index"] for name in ("five", "six")] == [1, 1]
