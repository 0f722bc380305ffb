from swarmlet.runtime.docker.containers import Container


def _inspected(started_at: str) -> dict[str, object]:
    return {"State": {"Status": "running", "Running": True, "Pid": 7, "StartedAt": started_at, "ExitCode": 0}}


def test_a_container_restarted_between_two_inspections_counts_as_ended() -> None:
    container = Container("c1")
    container.update_from(_inspected("2026-01-01T00:00:00Z"))
    container.update_from(_inspected("2026-01-01T00:00:00Z"))
    assert container.is_running

    container.update_from(_inspected("2026-01-01T00:00:09Z"))

    assert container.ended.is_set()
    assert container.exit_code == 137
