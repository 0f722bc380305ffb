"""Jobs as a user runs them: to their end, by a schedule, and through the death of a leader."""

from pathlib import Path

from tests.e2e.labs import Commands


def test_a_job_is_waited_for_and_run_again_by_force(healthy_lab: Commands) -> None:
    job = ("--mode", "replicated-job", "--replicas", "3", "--max-concurrent", "2", "none", "true")

    output = healthy_lab.swarmlet("service", "create", "--name", "job", *job)
    assert output.endswith("job complete\n")
    assert healthy_lab.replicas("job") == "0/2 (3/3 completed)"

    healthy_lab.swarmlet("service", "update", "--force", "job")
    assert healthy_lab.replicas("job") == "0/2 (3/3 completed)"
    assert len(healthy_lab.tasks("job", running=False)) == 6


def test_a_permanently_failing_job_fails_the_command(healthy_lab: Commands) -> None:
    job = ("--mode", "global-job", "--restart-condition", "none", "none", "sh", "-c", "exit 3")

    output = healthy_lab.swarmlet("service", "create", "--name", "fails", *job, fails=True)

    assert "failed and is not restarted: task: non-zero exit (3)" in output


def test_a_scheduled_job_runs_by_itself(healthy_lab: Commands) -> None:
    schedule = ("--mode", "replicated-job", "--cron", "* * * * * *")

    output = healthy_lab.swarmlet("service", "create", "--name", "ticks", *schedule, "none", "true")

    assert "next run: " in output
    healthy_lab.until(lambda: len(healthy_lab.tasks("ticks", running=False)) >= 3, "three runs")
    assert "Cron:\t\t* * * * * *" in healthy_lab.swarmlet("service", "inspect", "--pretty", "ticks")


def test_a_job_continues_through_a_leader_failover_and_repeats_nothing(
    lab: Commands, short_tmp: Path
) -> None:
    leader, ledger, go = lab.leader(), short_tmp / "ledger", short_tmp / "go"
    work = f"[ $SWARMLET_TASK_SLOT -le 4 ] || until [ -e {go} ]; do sleep 0.1; done"
    lab.swarmlet(
        *("service", "create", "-d", "--name", "work", "--mode", "replicated-job"),
        *("--replicas", "12", "--max-concurrent", "2", "--constraint", f"node.hostname!={leader}"),
        *("none", "sh", "-c", f"{work}; echo $SWARMLET_TASK_SLOT >> {ledger}"),
    )
    lab.until(lambda: ledger.exists() and len(ledger.read_text().split()) == 4, "a third of the work")

    lab.kill_daemon(leader)
    lab.use_live_manager()
    go.touch()

    lab.until(lambda: lab.replicas("work") == "0/2 (12/12 completed)", "all of the work")
    assert sorted(map(int, ledger.read_text().split())) == list(range(1, 13))


def test_a_periodic_task_with_a_long_restart_delay_converges_after_its_first_success(healthy_lab, tmp_path):
    runs, wait = tmp_path / "runs", "--wait-timeout=10s"
    healthy_lab.swarmlet(
        *("service", "create", "--no-resolve-image", "--name", "nightly", "--restart-delay", "24h", wait),
        *("none", "sh", "-c", f"echo run $STEP >>{runs}; exit $STATUS"),
    )

    healthy_lab.swarmlet("service", "update", wait, "--env-add", "STEP=2", "nightly")

    assert runs.read_text().splitlines() == ["run", "run 2"]
    healthy_lab.swarmlet("service", "update", wait, "--env-add", "STATUS=3", "nightly", fails=True)


def test_a_server_that_ends_at_once_fails_its_deployment_whatever_its_restart_delay(healthy_lab):
    output = healthy_lab.swarmlet(
        *("service", "create", "--no-resolve-image", "--name", "server", "--restart-delay", "2m"),
        *("--publish", "target=80,mode=host", "--wait-timeout=3s", "none", "true"),
        fails=True,
    )

    assert "ended, tried again every 2m0s" in output
