"""Which jobs `backup now`, `check` and `verify` queue, and which run their caller has to wait for."""

from unittest.mock import AsyncMock, Mock

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.backups import control as backups
from swarmlet.backups.jobs import CHECK, PRUNE, REHEARSAL, STATE
from swarmlet.backups.state import job_of
from tests.builders import a_cluster, a_service, make_store
from tests.unit.backups.builders import DUMP, FILES, a_user
from tests.unit.control.backups import a_swarm_with_backups
from tests.unit.control.fakes import make_fixture

DB, WEB, PLAIN = (
    a_user("db", "data", database="postgres"),
    a_user("web", "uploads", stop=True),
    a_user("plain"),
)
KEYS = [DB.id, WEB.id, DB.id + REHEARSAL, WEB.id + REHEARSAL, STATE, PRUNE, CHECK]


async def start(fixture, **fields):
    return await fixture.control.start_backup(pb.StartBackupRequest(operation_id="now", **fields))


@pytest.mark.parametrize(
    ("request_", "keys"),
    [
        ({}, {DB.id, WEB.id, STATE, PRUNE}),
        ({"services": ["web"]}, {WEB.id}),
        ({"check": True}, {CHECK}),
        ({"verify": True}, {DB.id + REHEARSAL, WEB.id + REHEARSAL}),
        ({"verify": True, "services": ["db"]}, {DB.id + REHEARSAL}),
    ],
)
async def test_requested_backup_jobs_are_queued_and_a_repeated_call_returns_the_same_jobs(
    monkeypatch, request_, keys
):
    monkeypatch.setattr(backups, "SERVICES_MAX", 1)
    fixture = make_fixture(*a_swarm_with_backups(), DB, WEB, PLAIN)

    first = await start(fixture, **request_)

    assert first.index == fixture.store.applied_index
    assert {key for key in KEYS if job_of(fixture.store.view, key).status.HasField("queued_at")} == keys
    assert dict(first.runs) == dict((await start(fixture, **request_)).runs) == dict.fromkeys(keys, 1)


async def test_a_request_during_a_running_backup_waits_for_the_next_run():
    service = a_user("db", "data", database="postgres")
    service.backup_status.MergeFrom(pb.BackupStatus(runs=4, started_at={"seconds": 1}))

    assert (await start(make_fixture(*a_swarm_with_backups(), service), services=["db"])).runs == {
        service.id: 6
    }


@pytest.mark.parametrize(
    ("swarm", "request_", "reason"),
    [
        (a_cluster(), {}, "has no repository"),
        ({"recovery": {}}, {}, "paused"),
        ({}, {"verify": True}, "no service has backups"),
        ({}, {"services": ["plain"]}, "--backup-cron '0 3 . . .' plain"),
        ({}, {"services": ["site"]}, r"service site has no backups\. "),
        ({}, {"services": ["plain"] * (backups.SERVICES_MAX + 1)}, "name at most"),
    ],
)
async def test_a_backup_that_would_not_run_is_refused(swarm, request_, reason):
    cluster, _ = a_swarm_with_backups()
    cluster.MergeFrom(pb.Cluster(**swarm) if isinstance(swarm, dict) else pb.Cluster())
    site = a_service("site")
    site.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_BIND, source="/srv/site", target="/data"
    )

    with pytest.raises(SwarmletError, match=reason):
        await start(make_fixture(cluster if isinstance(swarm, dict) else swarm, PLAIN, site), **request_)


@pytest.mark.parametrize(("service", "expected"), [("", [DUMP, FILES]), ("web", [FILES])])
async def test_the_snapshots_of_this_swarm_are_listed(service, expected):
    cluster, restic = a_cluster(), Mock(snapshots=AsyncMock(return_value=[DUMP, FILES]))
    request = pb.ListSnapshotsRequest(service=service)

    response = await anext(backups.list_snapshots(make_store(cluster, WEB).view, restic, request))

    assert list(response.snapshots) == expected
    restic.snapshots.assert_awaited_once_with("--host", cluster.id)
