"""A host that Swarmlet is installed on through ssh, step by step. The steps are in `files/bootstrap.sh`."""

from __future__ import annotations

import functools
import hashlib
import io
import shlex
import tarfile
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from importlib import resources
from pathlib import Path
from typing import NamedTuple

import click

from swarmlet import version
from swarmlet.api.errors import SwarmletError
from swarmlet.cli.errors import CliError
from swarmlet.cli.remote import session
from swarmlet.cli.remote.ssh import Destination
from swarmlet.install import wheels

RUN_AGAIN = "Run the command again when that is fixed: it continues where it stopped."

_RELEASES = "/opt/swarmlet/releases"
_REPORT = "swarmlet:"
_LOGIN = "sh -c 'echo; echo $(id -u) $(id -un) $SSH_CONNECTION'"


class StepFailed(CliError):
    """Names the host, the step and what to do."""


class Refused(CliError):
    """For a step: the reason, with advice of its own."""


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
        """Known after `check`."""
        return self._facts.get("hostname", "")

    @property
    def addresses(self) -> set[str]:
        """Its own, without loopback. Known after `check`."""
        return {self.login.address, *self._facts.get("addresses", "").split()} - {"", "127.0.0.1", "::1"}

    def say(self, text: str) -> None:
        click.echo(f"{self}: {text}", err=True)

    @contextmanager
    def step(self, what: str, *, then: str = RUN_AGAIN) -> Iterator[None]:
        """Turns errors into StepFailed."""
        try:
            yield
        except StepFailed:
            raise
        except (CliError, SwarmletError, OSError) as error:
            advice = "" if isinstance(error, Refused) else f"\n{then}"
            raise StepFailed(f'{self}: failed at the step "{what}": {error}{advice}') from None

    @functools.cached_property
    def login(self) -> Login:
        """Raises CliError."""
        done = session.run(self.destination, _LOGIN)
        words = done.output.rpartition("\n")[2].split()
        if done.status != 0 or len(words) < 2 or not words[0].isdecimal():
            raise CliError(f"its shell does not run commands: {done.errors or done.output}")
        return Login(words[1], words[0] == "0", "".join(words[4:5]))

    def as_root(self, command: str) -> str:
        return command if self.login.is_root else f"sudo -n {command}"

    def check(self) -> None:
        """Looks at the host, and changes nothing. Raises StepFailed."""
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
            if not facts.get("venv") and not facts.get("apt"):
                raise CliError("it has no Python 3.11 or newer with venv: install one")
            node = Membership(*(facts.get("node") or "unknown").split(",")[:3])
            if node.state != "inactive" and (node.state != "unknown" or "member" in facts):
                self.membership = node

    def check_new(self) -> None:
        """For a host that is to become a node. Raises StepFailed."""
        with self.step("check the host"):
            if self._facts.get("docker_swarm", "") not in ("", "inactive"):
                raise CliError(
                    "its engine is part of a Docker swarm: move it with --leave-docker-swarm, or "
                    'run "docker swarm leave" there'
                )
            if not self._facts.get("engine") and not self._facts.get("apt"):
                raise CliError("it has no Docker Engine, and no apt to install one with: install it")

    def install(self, *, kernel_settings: bool) -> None:
        """Everything up to a running daemon that the user may use. Raises StepFailed."""
        if not self._facts.get("engine"):
            self.say("installing the Docker Engine")
            with self.step("install the Docker Engine"):
                self._run("packages", "docker.io")
        # Overlay networks need it, and an engine brings only iptables.
        if not self._facts.get("nftables") and self._facts.get("apt"):
            self.say("installing nftables")
            with self.step("install nftables"):
                self._run("packages", "nftables")
        with self.step("start the Docker Engine"):
            if "changed" in self._run("start_engine"):
                self.say("started the Docker Engine")
        self.copy_release()
        self.activate(kernel_settings=kernel_settings)
        self.admit()

    def copy_release(self) -> None:
        """Puts this version beside the one that runs. Raises StepFailed."""
        if not self._facts.get("venv") and self._facts.get("apt"):
            self.say("installing Python")
            with self.step("install Python"):
                self._run("packages", f"{self._facts.get('python') or 'python3'}-venv")
        with self.step("install Swarmlet"):
            prepared = self._run("prepare", _release().name)
            if "complete" not in prepared:
                self.say(f"installing Swarmlet {version.current()}")
                self._upload([_release().wheel])
                self._unpack(prepared["tags"].split())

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
            kept = self._run("uninstall", *["--force"] * force)["kept"].split()
        self.say(f"uninstalled Swarmlet; kept {', '.join([*kept, 'the engine with its images and volumes'])}")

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

    def _unpack(self, tags: Sequence[str]) -> None:
        """Takes the dependencies from this computer if they all fit the host, else from the host's index.

        Each way is the other's fallback: a host may have no index, and this computer no pip.
        """
        fitting = {each: wheels.fitting_tag(each, set(tags)) for each in wheels.required()}
        unpack = functools.partial(self._run, "unpack", _release().name, _release().wheel.name)

        def from_here() -> None:
            copied = [wheels.repack(each, tag) for each, tag in fitting.items() if tag]
            if others := [each for each, tag in fitting.items() if not tag]:
                with tempfile.TemporaryDirectory() as directory:
                    copied += wheels.download(others, tags, Path(directory))
            self._upload(copied)
            unpack("--no-index")

        ways: list[tuple[str, Callable[[], object]]]
        ways = [("on the host", unpack), ("on this computer", from_here)]
        failures = []
        for where, way in reversed(ways) if all(fitting.values()) else ways:
            try:
                way()
                return
            except session.SshFailed:
                raise
            except (CliError, SwarmletError, OSError) as error:
                failures.append(f"With the packages {where}: {error}")
        advice = "Give the host's pip a package index that it can reach, in /etc/pip.conf"
        raise CliError("\n".join(["its dependencies cannot be installed.", *failures, advice]))

    def _upload(self, files: Iterable[wheels.Wheel]) -> None:
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            for name, content in files:
                entry = tarfile.TarInfo(name)
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
        self._execute(["tar", "-xmf", "-", "-C", f"{_RELEASES}/{_release().name}/wheels"], archive.getvalue())

    def _run(self, *words: str) -> dict[str, str]:
        """Runs a step of the script; returns what it reports. Raises CliError."""
        script = (resources.files("swarmlet.install") / "files/bootstrap.sh").read_bytes()
        done = self._execute(["sh", "-s", *words], script)
        for line in done.errors.splitlines():
            if line.startswith("WARNING: "):
                self.say(line)
        reports = (line.partition(_REPORT)[2] for line in done.output.splitlines() if _REPORT in line)
        return dict(report.partition("=")[::2] for report in reports)

    def _execute(self, words: Sequence[str], stdin: bytes) -> session.Completed:
        done = session.run(self.destination, self.as_root(shlex.join(words)), stdin)
        if done.status != 0:
            raise CliError(done.errors or f"exit status {done.status}")
        return done


def hosts_from(texts: Iterable[str]) -> list[Host]:
    """Each only once. Raises CliError."""
    destinations = {each.url: each for each in map(session.parse, texts)}
    for each in destinations.values():
        if each.socket:
            raise CliError(f'unable to parse host "{each.url}": want [user@]host[:port], without a path')
    return [Host(each) for each in destinations.values()]


class _Release(NamedTuple):
    name: str
    """Of its directory. With a checksum: a checkout may have changes that its version does not show."""
    wheel: wheels.Wheel


@functools.cache
def _release() -> _Release:
    wheel = wheels.own_wheel()
    return _Release(f"{version.current()}-{hashlib.sha256(wheel.content).hexdigest()[:8]}", wheel)
