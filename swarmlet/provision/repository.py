"""Reads a swarm's state from its backup repository, on a host that has an engine but no swarm yet."""

import json
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime

import click

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.backups.restic import layout
from swarmlet.backups.restic.credentials import (
    DIRECTORY,
    ENTRYPOINT,
    PASSPHRASE,
    PASSWORD,
    SIZE_BYTES_MAX,
    Credentials,
    parse_credentials,
    setup_line,
)
from swarmlet.backups.validation import validate_repository
from swarmlet.client.errors import CliError
from swarmlet.client.remote import session
from swarmlet.node.backup import file_format
from swarmlet.provision.host import Host

LIST_TIMEOUT_SECONDS = 120
"""restic itself repeats a failing request for 15 minutes."""
READ_TIMEOUT_SECONDS = 600
_TIMED_OUT = (124, 137, 143)
_NO_REPOSITORY, _WRONG_PASSWORD = 10, 12


@dataclass(frozen=True)
class Repository:
    url: str
    image: str
    """Empty for the default."""
    secret: bytes = field(repr=False)
    credentials: Credentials = field(repr=False)

    @classmethod
    def open(cls, url: str, credentials_file: str, image: str) -> Repository:
        """Checks the URL and reads the credentials. Raises CliError or InvalidArgument."""
        validate_repository(url, "--from")
        try:
            with click.open_file(credentials_file, "rb") as file:
                secret = file.read(SIZE_BYTES_MAX + 1)
            return cls(url, image, secret, parse_credentials(secret, url))
        except OSError as error:
            raise CliError(f"cannot read {credentials_file}: {error.strerror}") from None
        except InvalidArgument as error:
            raise CliError(f"cannot use the credentials in {credentials_file}: {error.message}") from None

    def read_state(self, host: Host, *, swarm_id: str, at: datetime | None) -> tuple[pb.BackupHeader, bytes]:
        """Returns the newest state up to that time, decrypted on this computer. Raises CliError."""
        host.pull(self.image or layout.DEFAULT_IMAGE)
        listing = self._restic(host, ["snapshots", "--json", "--tag", layout.STATE], LIST_TIMEOUT_SECONDS)
        snapshots = filter(None, map(layout.snapshot_of, json.loads(listing)))
        snapshot = self._choose(
            [candidate for candidate in snapshots if candidate.cluster_id.startswith(swarm_id)], at
        )
        content = self._restic(host, ["dump", snapshot.id, layout.STATE_PATH], READ_TIMEOUT_SECONDS)
        sealed = file_format.decode(content, f"the state in {self.url}")
        try:
            return sealed.header, sealed.open(self.credentials.passphrase)
        except InvalidArgument as error:
            raise CliError(f"{error.message}: check {PASSPHRASE} in the credentials") from None

    def _choose(self, snapshots: Sequence[pb.BackupSnapshot], at: datetime | None) -> pb.BackupSnapshot:
        """Returns the newest snapshot up to `at`. Raises CliError for none, or for several swarms."""
        swarms = {
            snapshot.cluster_id: snapshot
            for snapshot in sorted(snapshots, key=lambda snapshot: snapshot.time.seconds)
        }
        if len(swarms) > 1:
            raise CliError(
                f"{self.url} has backups of several swarms; choose one with --swarm-id:"
                + "".join(
                    f"\n  {id_}  until {latest.time.ToDatetime():%Y-%m-%d %H:%M} UTC"
                    for id_, latest in swarms.items()
                )
            )
        chosen = layout.newest(snapshots, at)
        if chosen is None:
            age = " that old" if snapshots else ""
            raise CliError(f"{self.url} has no backup of the swarm's state{age}")
        return chosen

    def _restic(self, host: Host, arguments: Sequence[str], timeout_seconds: int) -> bytes:
        """Runs restic on the host, and returns its output. The credentials travel on ssh's standard input."""
        run = [
            "docker",
            "run",
            "--rm",
            "--interactive",
            "--init",
            "--log-driver=none",
            f"--tmpfs={DIRECTORY}",
        ]
        program, *script = ENTRYPOINT
        command = [*run, f"--entrypoint={program}", self.image or layout.DEFAULT_IMAGE, *script]
        line = shlex.join(["timeout", "-k", "20", str(timeout_seconds), *command, "--no-lock", *arguments])
        done = session.run(host.destination, host.as_root(line), setup_line(self.url, self.credentials))
        if done.status == 0:
            return done.data
        last_errors = "\n".join(done.errors.splitlines()[-3:])
        reasons = {
            _NO_REPOSITORY: f"there is no repository at {self.url}",
            _WRONG_PASSWORD: f"{PASSWORD} in the credentials is not the password of {self.url}",
            **dict.fromkeys(
                _TIMED_OUT, f"{self.url} did not answer within {timeout_seconds} s\n{last_errors}"
            ),
        }
        raise CliError(reasons.get(done.status, f"cannot read {self.url}: {last_errors}"))
