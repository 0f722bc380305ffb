"""After a restore, PostgreSQL answers with the rows of the newest backup. With real engines and restic."""

import re

import pytest

from tests.engine.engine import EngineMissing
from tests.network import databases, restic
from tests.network.backup_lab import YEARLY, running_site

pytestmark = [pytest.mark.slow, pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(1500)]

NODES = ("manager1", "worker1")
IMAGE = "swarmlet.invalid/postgres:1"
POSTGRES = databases.image("postgres")
DUMPS = (
    *("--backup-command", "pg_dump -U postgres"),
    *("--backup-restore-command", "psql -q -U postgres -v ON_ERROR_STOP=1"),
)


class Shop:
    """A PostgreSQL service with a table of orders, in a volume of the service's name."""

    def __init__(self, site, name, *flags, options=""):
        self.lab = site.lab
        self.name = name
        mount = ("--mount", f"source={name},target={POSTGRES.volume}{options}")
        variables = ("--env=POSTGRES_PASSWORD=one", "--env=POSTGRES_DB=shop")
        self.lab.create(name, *variables, "--stop-signal=INT", *mount, *flags, IMAGE)
        self.sql("CREATE TABLE orders (id int)")

    def shell(self, script):
        return self.lab.swarmlet("service", "exec", self.name, "sh", "-c", script, timeout=300).strip()

    def sql(self, statement):
        self.lab.until(lambda: self.lab.tasks(self.name), "the database runs", timeout=120)
        wait = "until pg_isready -q -h 127.0.0.1; do sleep 0.5; done"
        return self.shell(f"{wait}; PGPASSWORD=one psql -h 127.0.0.1 -U postgres -qAt -c '{statement}'")

    def set_rows(self, count):
        self.sql(f"TRUNCATE orders; INSERT INTO orders SELECT generate_series(1, {count})")

    def rows(self):
        return int(self.sql("SELECT count(*) FROM orders"))

    def other_node(self):
        return next(node for node in NODES if node != self.lab.tasks(self.name)[0]["Node"])


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("rows")
    try:
        databases.write_root(POSTGRES.kind, directory / "postgres.tar")
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_site(directory, "--managers", "1", "--workers", "1") as site:
        for node in NODES:
            site.lab.lab("exec", node, "--", *POSTGRES.import_command(directory / "postgres.tar", IMAGE))
        yield site


@pytest.fixture
def site(shared_site):
    yield shared_site
    shared_site.lab.swarmlet("service", "rm", *shared_site.lab.swarmlet("service", "ls", "-q").split())


def add_reader(site, volume):
    """Creates the service `reader`, which backs up the files of another service's volume."""
    mount = ("--mount", f"source={volume},target=/saved,readonly")
    site.lab.create(
        "reader", "--pin-volumes", "--init", *mount, *YEARLY, restic.IMAGE, "sh", "-c", "sleep 1d"
    )


def test_an_unpinned_database_follows_its_restore_to_another_node(site):
    shop = Shop(site, "unpinned", *YEARLY, "--backup-stop")
    shop.set_rows(500)
    site.back_up("unpinned")
    shop.set_rows(3)

    site.restore("--node", shop.other_node(), "unpinned")

    assert shop.rows() == 500


def test_a_volume_that_binds_a_disk_is_restored_on_its_node_and_on_another(site, tmp_path):
    for node in NODES:
        site.lab.shell(node, f"mkdir -p {tmp_path}/disk && mount -t tmpfs disk {tmp_path}/disk")
    options = f",volume-opt=type=none,volume-opt=o=bind,volume-opt=device={tmp_path}/disk"
    shop = Shop(site, "bound", "--pin-volumes", *YEARLY, "--backup-stop", options=options)
    shop.set_rows(500)
    site.back_up("bound")
    shop.set_rows(3)

    output = site.restore("bound")
    assert shop.rows() == 500

    site.restore(*output.partition("To return to it: swarmlet volume restore")[2].splitlines()[0].split())
    assert shop.rows() == 3

    site.restore("--node", shop.other_node(), "bound")
    assert shop.rows() == 500


def test_restoring_a_dump_keeps_the_uploads_that_another_service_backs_up(site):
    shop = Shop(site, "app", "--pin-volumes", "--mount", "source=uploads,target=/uploads", *YEARLY, *DUMPS)
    add_reader(site, "uploads")
    shop.set_rows(500)
    shop.shell("touch /uploads/photo")
    site.back_up("reader", "app")
    shop.set_rows(3)
    shop.shell("rm /uploads/photo")

    # As `swarm restore` does, which skips the volumes that a dump has replaced.
    if "Volume uploads is restored" not in site.restore("app"):
        site.restore("uploads")

    assert (shop.rows(), shop.shell("ls /uploads")) == (500, "photo")


def test_the_newest_dump_is_restored_and_not_the_files_of_a_former_backup(site):
    shop = Shop(site, "changed", "--pin-volumes", *YEARLY, *DUMPS)
    add_reader(site, "changed")
    shop.set_rows(100)
    site.back_up("reader")
    site.lab.swarmlet("service", "update", "--detach", "--backup-cron", "off", "reader")
    shop.set_rows(500)
    site.back_up("changed")
    shop.set_rows(3)

    site.restore("changed")

    assert shop.rows() == 500


def test_a_global_database_gets_its_dump_on_the_node_where_it_was_stopped_as_advised(site):
    lab, exclusion = site.lab, "node.hostname!=worker1"
    shop = Shop(site, "each", "--mode=global", "--constraint=node.role==worker", *YEARLY, *DUMPS)
    shop.set_rows(500)
    site.back_up("each")
    shop.set_rows(3)
    assert f"--constraint-add {exclusion}" in site.restore("--node", "worker1", "each", fails=True)
    lab.swarmlet("service", "update", "--detach", "--constraint-add", exclusion, "each")
    states = ("service", "ps", "--format", "{{.CurrentState}}", "each")
    lab.until(lambda: "Running" not in lab.swarmlet(*states), "the database has stopped", timeout=60)

    site.restore("--node", "worker1", "each")

    lab.swarmlet("service", "update", "--detach", "--constraint-rm", exclusion, "each")
    assert shop.rows() == 500


def test_a_pinned_service_s_anonymous_volume_is_saved_and_restored_on_another_node(site):
    lab, mounts = site.lab, ("--mount", "target=/data", "--mount", "source=named,target=/named")
    lab.create("unnamed", "--pin-volumes", "--init", *mounts, *YEARLY, restic.IMAGE, "sh", "-c", "sleep 1d")
    lab.swarmlet("service", "exec", "unnamed", "sh", "-c", "echo saved >/data/file")
    claimed = ("volume", "ls", "--format", "{{if .Claim}}{{.Name}}{{end}}")
    (name,) = lab.until(lambda: re.findall("[0-9a-f]{64}", lab.swarmlet(*claimed)), "the volume is claimed")
    site.back_up("unnamed")
    lab.swarmlet("service", "exec", "unnamed", "sh", "-c", "echo damaged >/data/file")
    (other_node,) = set(NODES) - {lab.tasks("unnamed")[0]["Node"]}
    lab.swarmlet("service", "scale", "unnamed=0")

    for volume in ("named", name):
        site.restore("--node", other_node, volume)

    lab.swarmlet("service", "scale", "unnamed=1")
    assert lab.swarmlet("service", "exec", "unnamed", "sh", "-c", "cat /data/file").strip() == "saved"
