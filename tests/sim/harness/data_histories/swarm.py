"""A simulated swarm with a backup repository, for stories about backups and restores."""

from contextlib import asynccontextmanager
from unittest import mock

from swarmlet.backups.jobs import backup_jobs
from tests.sim.harness.data_histories.repository import Repository
from tests.sim.harness.operators.member_operator import MemberEngine, on_workers

CREATE = "service create --no-resolve-image --update-monitor 1s"
UPDATE = "service update --no-resolve-image"
YEARLY = "--backup-cron '0 3 1 7 *'"
DUMPS = f"{YEARLY} --backup-command dump --backup-restore-command load"
DATA = "--mount source=data,target=/data"
UPLOADS = "--mount source=uploads,target=/uploads"


class Swarm:
    """Three workers and a repository in memory."""

    def __init__(self, operator, directory, case):
        self.operator, self.world, self.case = operator, operator.world, case
        self.view = operator.world.invariants.truth.view
        self.directory = directory
        self.repository = Repository(self.world)

    async def run(self, *lines):
        for line in lines:
            result = await self.operator.run(line)
            assert not result.status, f"{line}: {result.stderr}"
        return result

    async def until_idle(self):
        def is_idle():
            jobs = backup_jobs(self.view.cluster(), self.view.services)
            return not any(
                job.status.HasField("queued_at") or job.status.HasField("started_at") for job in jobs
            )

        assert await self.world.until(is_idle, 60)

    def volumes(self, node):
        return self.world.hosts[node].engine.volumes

    def nodes(self, service):
        return [task.node_id for task in self.operator.running() if task.service_name == service]

    def write(self, service, volume, data):
        for node in self.nodes(service):
            self.volumes(node)[volume].data = data

    def read(self, service, volume):
        """Returns what each running task of the service sees in the volume."""
        return [self.volumes(node)[volume].data for node in self.nodes(service)]


@asynccontextmanager
async def with_backups(name, directory, **case):
    with mock.patch.object(MemberEngine, "name", "docker"):
        async with on_workers(name, directory) as operator:
            swarm = Swarm(operator, directory, case)
            (directory / "env").write_text("RESTIC_PASSWORD=one\nSWARMLET_BACKUP_PASSPHRASE=two\n")
            with swarm.repository.installed():
                await swarm.run(
                    f"secret create backups {directory / 'env'}",
                    "swarm update --backup-to s3:s3.invalid/shop --backup-secret backups",
                )
                yield swarm


def advice_in(message):
    """Returns the first command that the message quotes."""
    assert '"swarmlet ' in message
    return message.partition('"swarmlet ')[2].partition('"')[0]


def other_node(swarm, service):
    return min({"w0", "w1"} - set(swarm.nodes(service)))
