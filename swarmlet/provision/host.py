"""A host that Swarmlet is installed on through ssh, step by step. The steps are in `files/bootstrap.sh`."""

import functools
import hashlib
import io
import re
import shlex
import tarfile
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib import resources
from typing import NamedTuple

import click

from swarmlet import version
from swarmlet.api.errors import SwarmletError
from swarmlet.client.errors import CliError
from swarmlet.client.remote import session
from swarmlet.client.remote.ssh import Destination
from swarmlet.install import requirements, wheels

RUN_AGAIN = "Run the command again when that is fixed: it continues where it stopped."

_RELEASES = "/opt/swarmlet/releases"
_REPORT = "swarmlet:"
_APT_TIMEOUT_SECONDS = 600.0
"""A new server may first install all of its updates."""
_APT_POLL_SECONDS = 2.0
_LOCK = threading.Lock()
"""Hosts are installed in parallel, and their wheels are made only once."""
_LOGIN = "sh -c 'echo; echo $(id -u) $(id -un) $SSH_CONNECTION'"

_PYTHON_COMMANDS = {
    "Ubuntu|Mint|Pop!_OS": "add-apt-repository ppa:deadsnakes/ppa && apt-get install python3.12-venv",
    r"(Red Hat|Rocky|Alma|Oracle|CentOS)\D+[89]|Amazon Linux 2023": "dnf install python3.12",
    "SUSE": "zypper install python311",
}
"""What installs a newer Python beside the system's own, by a pattern for the distribution's name."""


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
    """The node id and version of an installation that does not start. Each is empty if unknown."""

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
        """The installation's node id and version if Swarmlet does not start there. Known after `check`."""
        if "broken" not in self._facts:
            return None
        return Broken(self._facts.get("node_id", ""), self._facts.get("release", "").rpartition("-")[0])

    def check_starts(self) -> None:
        """Raises Refused if the checked host is a node whose Swarmlet does not start."""
        if self.broken is not None and self.membership is not None:
            raise Refused(
                "Swarmlet does not start there, probably because its Python has changed: "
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
        """Raises StepFailed unless the host meets the requirements for a new node."""
        self.check_python()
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

    def check_python(self) -> None:
        """Raises StepFailed unless the checked host has a Python for Swarmlet, or apt can install one."""
        with self.step("check the host"):
            if "old_python" in self._facts:
                name = self._facts["distribution"] or "its system"
                raise Refused(f"the Python of {name} is older than 3.11. {_python_advice(name)}")
            if not self._facts.get("venv") and not self._facts.get("apt"):
                raise CliError("it has no Python 3.11 or newer with venv: install one")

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
        self.check_python()
        if not self._facts.get("venv"):
            self.say("installing Python")
            with self.step("install Python"):
                self._install_package(f"{self._facts.get('python') or 'python3'}-venv")
        with self.step("install Swarmlet"):
            prepared = self._run("prepare", _release().name)
            if "complete" not in prepared:
                self.say(f"installing Swarmlet {version.current()}")
                self._unpack(prepared)

    def activate(self, *, kernel_settings: bool = True) -> None:
        """Runs `system install` of this version. Raises StepFailed."""
        leaves_kernel = not kernel_settings or "without_kernel_settings" in self._facts
        with self.step("system install"):
            if "changed" in self._run("activate", _release().name, *["--no-kernel-settings"] * leaves_kernel):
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

    def _unpack(self, prepared: Mapping[str, str]) -> None:
        """Installs the release with the tested dependencies; if no index has them, with this computer's."""
        tags = prepared["tags"].split()
        tested = wheels.tested_versions(prepared["python_version"], prepared["machine"])
        copies = {name: tested[name] for name in wheels.copyable(tested, tags)}
        # If this computer's files cannot be read, the host's index may still have the packages.
        with suppress(OSError):
            if copies == tested:
                self._upload_dependencies(copies, tags)
                self._upload([_release().wheel])
                self._run("extract", _release().name, _release().wheel.name)
                return
            if copies := {name: copies[name] for name in copies if name not in wheels.FASTER_IF_COMPILED}:
                self._upload_dependencies(copies, tags)
                self._run("extract", _release().name)
        self._upload([_release().wheel])
        if not (failures := self._try_versions(tested, tags)):
            return
        local_versions = wheels.installed_versions()
        untested = [
            f"{name} {number}" for name, number in local_versions.items() if tested.get(name) != number
        ]
        if untested and not self._try_versions(local_versions, tags):
            self.say(
                "WARNING: the tested versions of the dependencies are not available, so it has this "
                f"computer's: {', '.join(untested)}"
            )
            return
        hint = "Give the host's pip a package index that it can reach, in /etc/pip.conf"
        raise CliError("\n".join(["its dependencies cannot be installed.", *failures, hint]))

    def _try_versions(self, versions: Mapping[str, str], tags: Sequence[str]) -> list[str]:
        """Installs the release with these dependencies. Returns the failures, or nothing after a success.

        They come from this computer if it has them all, else from the host's index. Each source is the
        other's fallback: a host may have no index, and this computer no pip.
        """
        pins = "".join(f"{name}=={number}\n" for name, number in versions.items())
        self._upload([("constraints.txt", pins.encode())])
        has_all = len(wheels.copyable(versions, tags)) == len(versions)
        failures = []
        for is_sent in (has_all, not has_all):
            try:
                if is_sent:
                    self._upload_dependencies(versions, tags)
                self._run("unpack", _release().name, _release().wheel.name, *["--no-index"] * is_sent)
                return []
            except session.SshFailed:
                raise
            except (CliError, SwarmletError, OSError) as error:
                failures.append(f"With the packages on {'this computer' if is_sent else 'the host'}: {error}")
        return failures

    def _upload_dependencies(self, versions: Mapping[str, str], tags: Sequence[str]) -> None:
        with _LOCK:
            collected = _dependency_wheels(tuple(versions.items()), tuple(tags))
        self._upload(collected)

    def _upload(self, files: Iterable[tuple[str, bytes]]) -> None:
        """Copies the files into the release's wheel directory on the host."""
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            for name, content in files:
                entry = tarfile.TarInfo(name)
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
        self._execute(["tar", "-xmf", "-", "-C", f"{_RELEASES}/{_release().name}/wheels"], archive.getvalue())

    def _run(self, *words: str) -> dict[str, str]:
        """Runs a step of bootstrap.sh on the host, and returns its reported values. Raises CliError."""
        # As text, which undoes the line ends of a copy that was made on Windows.
        script = (resources.files("swarmlet.install") / "files/bootstrap.sh").read_text()
        done = self._execute(["sh", "-s", *words], script.encode())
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


def _python_advice(distribution: str) -> str:
    """Returns how a host gets a Python that is new enough."""
    for pattern, command in _PYTHON_COMMANDS.items():
        if re.search(pattern, distribution):
            return f'Install a newer one beside it with "{command}", or use a newer system'
    return "Use a newer system, such as Debian 13, or install a newer Python beside it"


class _Release(NamedTuple):
    name: str
    """The directory's name. It has a checksum, since a checkout may differ from its version."""
    wheel: wheels.Wheel


def _release() -> _Release:
    """Returns the name and wheel of this Swarmlet's release, which is built once."""
    with _LOCK:
        return _build_release()


@functools.cache
def _build_release() -> _Release:
    wheel = wheels.own_wheel()
    return _Release(f"{version.current()}-{hashlib.sha256(wheel.content).hexdigest()[:8]}", wheel)


@functools.cache
def _dependency_wheels(versions: tuple[tuple[str, str], ...], tags: tuple[str, ...]) -> list[wheels.Wheel]:
    return wheels.collect(dict(versions), tags)
