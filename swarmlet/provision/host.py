"""A host that Swarmlet is installed on through ssh, step by step. The steps are in `files/bootstrap.sh`."""

import functools
import re
import shlex
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import click

from swarmlet import version
from swarmlet.api.errors import SwarmletError
from swarmlet.client.errors import CliError
from swarmlet.client.remote import session
from swarmlet.client.remote.ssh import Destination
from swarmlet.install import requirements
from swarmlet.install.release.parts import Part, bootstrap_script, parts_for, release_name

RUN_AGAIN = "Run the command again when that is fixed: it continues where it stopped."

_REPORT = "swarmlet:"
_APT_TIMEOUT_SECONDS = 600.0
"""A new server may first install all of its updates."""
_APT_POLL_SECONDS = 2.0
_LOGIN = "sh -c 'echo; echo $(id -u) $(id -un) $SSH_CONNECTION'"


class StepFailed(CliError):
    """A step has failed. The message names the host, the step and the remedy."""


class Refused(CliError):
    """An error in a step that has its own advice, so `RUN_AGAIN` is not added."""


class Login(NamedTuple):
    user: str
    is_root: bool
    address: str
    """The host's end of the connection."""


class Membership(NamedTuple):
    state: str
    """As `system info` shows it; "unknown" if the daemon does not answer."""
    node_id: str = ""
    cluster_id: str = ""


class Broken(NamedTuple):
    """The node id and version of an installation whose daemon is dead. Each is empty if unknown."""

    node_id: str
    version: str


class Host:
    def __init__(self, destination: Destination) -> None:
        self.destination = destination
        self.membership: Membership | None = None
        """After `check`: None unless the host is part of a swarm."""
        self._facts: dict[str, str] = {}

    def __str__(self) -> str:
        return str(self.destination)

    @property
    def hostname(self) -> str:
        """The host's name. Known after `check`."""
        return self._facts.get("hostname", "")

    @property
    def addresses(self) -> set[str]:
        """The host's addresses, without loopback. Known after `check`."""
        return {self.login.address, *self._facts.get("addresses", "").split()} - {"", "127.0.0.1", "::1"}

    @property
    def broken(self) -> Broken | None:
        """The installation's node id and version if its daemon is dead. Known after `check`."""
        if "broken" not in self._facts:
            return None
        return Broken(self._facts.get("node_id", ""), self._facts.get("release", "").rpartition("-")[0])

    def check_starts(self) -> None:
        """Raises Refused if the checked host is a node whose daemon is dead."""
        if self.broken is not None and self.membership is not None:
            raise Refused(
                'its daemon does not run, and "journalctl -u swarmlet" there says why. To install it again, '
                f'run "swarmlet node upgrade {self.destination.url}"'
            )

    def say(self, text: str) -> None:
        click.echo(f"{self}: {text}", err=True)

    @contextmanager
    def step(self, what: str) -> Iterator[None]:
        """Wraps a named step, and turns its errors into StepFailed with the host and the step's name."""
        try:
            yield
        except StepFailed:
            raise
        except (CliError, SwarmletError, OSError) as error:
            hint = "" if isinstance(error, Refused) else f"\n{RUN_AGAIN}"
            raise StepFailed(f'{self}: failed at the step "{what}": {error}{hint}') from None

    @functools.cached_property
    def login(self) -> Login:
        """Who ssh logs in as. Raises CliError."""
        done = session.run(self.destination, _LOGIN)
        words = done.output.rpartition("\n")[2].split()
        if done.status != 0 or len(words) < 2 or not words[0].isdecimal():
            raise CliError(f"its shell does not run commands: {done.errors or done.output}")
        return Login(words[1], words[0] == "0", "".join(words[4:5]))

    def as_root(self, command: str) -> str:
        return command if self.login.is_root else f"sudo -n {command}"

    def check(self) -> None:
        """Checks the login and root access, and gathers the host's facts and swarm membership.

        Changes nothing. Raises StepFailed.
        """
        with self.step("connect"):
            is_root = self.login.is_root
        with self.step("become root"):
            if not is_root and (done := session.run(self.destination, self.as_root("true"))).status != 0:
                user = self.login.user
                raise CliError(
                    f"{done.errors}\nLog in as root, or let {user} use sudo without a password: put "
                    f'"{user} ALL=(ALL) NOPASSWD: ALL" into /etc/sudoers.d/swarmlet there'
                )
        with self.step("check the host"):
            facts = self._facts = self._run("check")
            if facts.get("system") != "Linux":
                raise Refused(f"nodes run Linux, and this is {facts.get('system')}")
            node = Membership(*(facts.get("node") or "unknown").split(",")[:3])
            if node.state != "inactive" and (node.state != "unknown" or "member" in facts):
                self.membership = node

    def check_new(self) -> None:
        """Checks that the host meets the requirements for a new node, and builds its release.

        Raises StepFailed.
        """
        with self.step("check the host"):
            kernel = self._facts["kernel"]
            if tuple(map(int, re.findall(r"\d+", kernel)[:2])) < (5, 3):
                raise Refused(requirements.OLD_KERNEL.format(release=kernel))
            if "snap" in self._facts:
                raise Refused(requirements.SNAP_ENGINE)
            if "podman" in self._facts:
                raise Refused(
                    'its "docker" is Podman, which is not supported: remove the package podman-docker'
                )
            if self._facts.get("docker_swarm", "") not in ("", "inactive"):
                raise CliError(
                    "its engine is part of a Docker swarm: move it with --leave-docker-swarm, or "
                    'run "docker swarm leave" there'
                )
            if not self._facts.get("engine") and not self._facts.get("apt"):
                raise CliError("it has no Docker Engine, and no apt to install one with: install it")
        self.build_release()

    def build_release(self) -> list[Part]:
        """Builds and returns the parts of this release that the checked host lacks. Changes nothing there.

        Raises StepFailed, also if the release cannot run there.
        """
        with self.step("check the host"):
            if self._facts["unsupported"]:
                raise Refused(self._facts["unsupported"])
            parts = parts_for(self._facts["machine"])
            missing_names = self._run("missing", *(part.name for part in parts))["missing"].split()
        missing_parts = [part for part in parts if part.name in missing_names]
        with self.step("build the release"):
            for part in missing_parts:
                part.archive(self.say)
        return missing_parts

    def install(self, *, kernel_settings: bool) -> None:
        """Installs everything up to a running daemon that the user may use. Raises StepFailed."""
        if not self._facts.get("engine"):
            self.say("installing the Docker Engine")
            with self.step("install the Docker Engine"):
                self._install_package("docker.io")
                # Debian 13 only recommends it.
                if "no_client" in self._run("check"):
                    self._install_package("docker-cli")
        # Overlay networks need it, and an engine brings only iptables.
        if not self._facts.get("nftables") and self._facts.get("apt"):
            self.say("installing nftables")
            with self.step("install nftables"):
                self._install_package("nftables")
        with self.step("start the Docker Engine"):
            if "changed" in self._run("start_engine"):
                self.say("started the Docker Engine")
        self.copy_release()
        self.activate(kernel_settings=kernel_settings)
        self.admit()

    def copy_release(self) -> None:
        """Installs this version beside the running one, without activating it. Raises StepFailed."""
        if not (parts := self.build_release()):
            return
        self.say(f"installing Swarmlet {version.current()}")
        with self.step("install Swarmlet"):
            folder = self._run("stage")["folder"]
            for part in parts:
                self._execute(["dd", f"of={folder}/{part.file_name}", "bs=1M", "status=none"], part.archive())
            self._run("unpack", folder)

    def activate(self, *, kernel_settings: bool = True) -> None:
        """Runs `system install` of this version. Raises StepFailed."""
        leaves_kernel = not kernel_settings or "without_kernel_settings" in self._facts
        with self.step("system install"):
            if "changed" in self._run("activate", release_name(), *["--no-kernel-settings"] * leaves_kernel):
                self.say("started the daemon")

    def admit(self) -> None:
        """Lets the user reach the daemon without sudo. Raises StepFailed."""
        with self.step("join the group swarmlet"):
            if not self.login.is_root and "changed" in self._run("admit", self.login.user):
                self.say(f"added {self.login.user} to the group swarmlet")

    def uninstall(self, *, force: bool) -> None:
        """Runs `system uninstall`, and removes the releases. Raises StepFailed."""
        with self.step("uninstall Swarmlet"):
            kept_paths = self._run("uninstall", *["--force"] * force)["kept"].split()
        self.say(
            f"uninstalled Swarmlet; kept {', '.join([*kept_paths, 'the engine with its images and volumes'])}"
        )

    def pull(self, image: str) -> None:
        """Pulls the image unless the engine has it. Raises CliError."""
        self._run("pull", image)

    def boot_id(self) -> str:
        """Returns a word that changes with every boot of the host. Raises CliError."""
        if boot := self._run("boot").get("boot"):
            return boot
        raise CliError("it does not report its boot")

    def reboot(self, boot_id: str) -> None:
        """Begins an orderly reboot, unless that boot is over or about to end. Raises CliError."""
        self._run("end_boot", boot_id)

    def _install_package(self, name: str) -> None:
        """Installs a package with apt. Waits while apt or dpkg is locked, as after a first boot."""
        deadline, is_announced = time.monotonic() + _APT_TIMEOUT_SECONDS, False
        while lock := self._run("packages", name).get("locked"):
            if time.monotonic() > deadline:
                raise CliError(f"apt is still locked after {_APT_TIMEOUT_SECONDS:.0f} s: {lock}")
            if not is_announced:
                is_announced = True
                self.say(f"waiting for apt's lock {lock}")
            time.sleep(_APT_POLL_SECONDS)

    def _run(self, *words: str) -> dict[str, str]:
        """Runs a step of bootstrap.sh on the host, and returns its reported values. Raises CliError."""
        done = self._execute(["sh", "-s", *words], bootstrap_script())
        for line in done.errors.splitlines():
            if line.startswith("WARNING: "):
                self.say(line)
        reports = (line.partition(_REPORT)[2] for line in done.output.splitlines() if _REPORT in line)
        return dict(report.partition("=")[::2] for report in reports)

    def _execute(self, words: Sequence[str], stdin: bytes) -> session.Completed:
        """Runs a command as root on the host. Raises CliError if it fails."""
        done = session.run(self.destination, self.as_root(shlex.join(words)), stdin)
        if done.status != 0:
            raise CliError(done.errors or f"exit status {done.status}")
        return done


def hosts_from(texts: Iterable[str]) -> list[Host]:
    """Parses hosts, dropping duplicates. Raises CliError."""
    destinations = {destination.url: destination for destination in map(session.parse, texts)}
    for destination in destinations.values():
        if destination.socket:
            raise CliError(
                f'unable to parse host "{destination.url}": want [user@]host[:port], without a path'
            )
    return [Host(destination) for destination in destinations.values()]
