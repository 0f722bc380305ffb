"""After a warning about start-first, the ledger allows two writers only as far as the warning goes."""

from unittest import mock

from swarmlet.manager.orchestrator import context
from swarmlet.manager.preview.losses import writers
from swarmlet.manager.scheduler import predecessors
from tests.sim.harness.operators.database_user import database
from tests.sim.harness.story import story


def assert_finds_two_writers(user):
    violations = user.operator.world.invariants.violations
    assert any("two servers write to the same data" in each for each in violations)
    violations.clear()


@story(database, mount="/srv/db")
async def test_the_ledger_allows_overlapping_tasks_until_the_service_is_stop_first_again(user):
    await user.up("--allow-data-loss", order="start-first")
    await user.up(image="db:2")
    assert user.ledger.losses == ["shop_db.1 has started beside its predecessor"]
    await user.up(order="stop-first")

    with mock.patch.object(writers, "_overlapping", lambda *_: ()):
        await user.up(order="start-first", image="db:3")

    assert_finds_two_writers(user)


@story(database, mount="data")
async def test_a_warning_about_a_path_does_not_excuse_two_writers_of_a_volume(user):
    await user.up(order="start-first", more_mounts=["/mnt/nfs/files:/files"])
    user.ledger.overlaps.add(("shop_db", "/mnt/nfs/files"))

    with (
        mock.patch.object(context, "why_no_overlap", lambda *_: ""),
        mock.patch.object(predecessors, "exclude_each_other", lambda *_: False),
    ):
        await user.up(image="db:2")

    assert_finds_two_writers(user)
