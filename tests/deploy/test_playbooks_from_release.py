"""A swarm that the playbooks of 0.12 have set up goes to this checkout by upgrade.yml."""

import subprocess

import pytest

from swarmlet import __version__
from swarmlet.install.release.parts import release_name
from tests.deploy.playbook_swarm import AnsibleSwarm, asking, bare_site, why_not
from tests.deploy.wheels import build_wheel, pack_requirements
from tests.released import sources

pytestmark = [pytest.mark.deploy, pytest.mark.root, pytest.mark.timeout(2400)]

OLD_COMMIT, OLD_VERSION = "13a8ae99", "0.12.0"
MANAGERS, WORKERS = ("node1", "node2", "node3"), ("node4",)
WITHOUT_DRAIN = ("upgrade", "--extra-vars", "swarmlet_drain=false")
TASKS = ("service", "ps", "--format", "{{.ID}} {{.DesiredState}}", "web")


def set_up_old_release(site: AnsibleSwarm, *, from_apt_cache: bool) -> None:
    """Runs site.yml of 0.12, with wheels for the machines' Python."""
    directory = site.machines.directory
    checkout = directory / "old"
    sources.extract(OLD_COMMIT, checkout)
    build_wheel(directory, checkout)
    python_version = site.machines.run("node1", "/usr/bin/python3", "--version").split()[1]
    pack_requirements(directory / "wheels", checkout, python_version)
    if from_apt_cache:
        # Ansible's module for apt would have to download python3-apt.
        (checkout / "ansible/roles/packages/tasks/main.yml").write_text("[]\n")
        for name in site.names:
            site.machines.run(name, "apt-get", "install", "-y", "docker.io", "nftables", "python3-venv")
    settings = f"swarmlet_version={OLD_VERSION} swarmlet_find_links=/srv/wheels"
    site.play("site", "--extra-vars", settings, checkout=checkout)


@pytest.mark.parametrize("root", ["", "trixie-server"], ids=["debian-12", "debian-13"])
def test_no_request_fails_and_without_a_drain_no_task_restarts(root: str) -> None:
    disk = None
    if root:
        if reason := why_not("debootstrap"):
            pytest.skip(reason)
        disk = subprocess.check_output([sources.ROOT / "tools/debian_root.sh", root], text=True).strip()
    with bare_site(MANAGERS, WORKERS, disk) as site:
        set_up_old_release(site, from_apt_cache=bool(root))
        site.serve(replicas=len(site.names))
        tasks, containers = site.swarmlet("node1", *TASKS), [*map(site.containers, site.names)]

        with asking([*map(site.machines.address, site.names)]) as responses:
            # The manager that runs the steps is left out, and its own Python cannot run them.
            site.play(*WITHOUT_DRAIN, "--limit", "node4")
            assert [*map(site.release, site.names)] == [*[OLD_VERSION] * len(MANAGERS), release_name()]
            site.play(*WITHOUT_DRAIN)
            assert responses() > 100

        listing = site.swarmlet("node1", "node", "ls", "--format", "{{.Status}} {{.SwarmletVersion}}")
        assert listing.splitlines() == [f"Ready {__version__}"] * len(site.names)
        assert {*map(site.release, site.names)} == {release_name()}
        assert site.swarmlet("node1", *TASKS) == tasks
        assert all(containers) and [*map(site.containers, site.names)] == containers
