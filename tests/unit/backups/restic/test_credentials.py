"""Parsing of the backup secret, and the shell code that passes credentials and framed data to restic."""

import shutil
import subprocess

import pytest

from swarmlet.api.errors import InvalidArgument
from swarmlet.backups.restic import credentials, frames
from swarmlet.backups.restic.credentials import ENTRYPOINT, parse_credentials, setup_line

S3, SFTP = "s3:https://s3.test/bucket", "sftp:me@files.test:/backups"
PASSWORDS = "RESTIC_PASSWORD=hidden1\nSWARMLET_BACKUP_PASSPHRASE=hidden2\n"
KEY = "-----BEGIN TEST PRIVATE KEY-----\naGlkZGVu\n-----END TEST PRIVATE KEY-----\n"
HOST_KEY = "[files.test]:22 ssh-ed25519 AAAA\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_secret_is_read_in_any_common_encoding_and_line_ending(encoding, newline):
    text = f"# ours\n{PASSWORDS}\n{KEY}{HOST_KEY}export AWS_ACCESS_KEY_ID='ä b'"

    found = parse_credentials(text.replace("\n", newline).encode(encoding), SFTP)

    assert found.variables == {"RESTIC_PASSWORD": "hidden1", "AWS_ACCESS_KEY_ID": "ä b"}
    assert (found.passphrase, found.private_key, found.known_hosts) == ("hidden2", KEY, HOST_KEY)


@pytest.mark.parametrize(
    ("text", "repository", "error"),
    [
        ("hidden", S3, "line 1 is neither"),
        (f"{KEY}RESTIC_PASWORD=hidden", S3, "line 4 is neither"),
        (PASSWORDS.strip() + KEY, SFTP, "line 2 ends with the beginning of a key"),
        (PASSWORDS + HOST_KEY.strip() + KEY, SFTP, "line 3 ends with the beginning of a key"),
        ("RESTIC_PASSWORD=hidden", S3, "no line SWARMLET_BACKUP_PASSPHRASE="),
        (PASSWORDS.replace("hidden1", ""), S3, "no line RESTIC_PASSWORD="),
        (PASSWORDS.replace("hidden1", "hidden2"), S3, "must differ"),
        (PASSWORDS + HOST_KEY, SFTP, "no private key"),
        (PASSWORDS + KEY, SFTP, "ssh-keyscan"),
        (PASSWORDS * 2_000, S3, "larger than 64 KiB"),
    ],
    ids=lambda value: value[:24],
)
def test_an_unusable_secret_is_refused_without_quoting_its_content(text, repository, error):
    with pytest.raises(InvalidArgument, match=error) as raised:
        parse_credentials(text.encode(), repository)

    assert "hidden" not in str(raised.value)


def test_restic_gets_the_password_unchanged_and_never_the_passphrase(tmp_path, monkeypatch):
    monkeypatch.setattr(credentials, "DIRECTORY", str(tmp_path))
    password = r"a'b \n \c $(echo) %s `x` \\"
    found = parse_credentials((PASSWORDS.replace("hidden1", password) + KEY).encode(), S3)
    (tmp_path / "restic").write_text('#!/bin/sh\nprintf "%s|" "$RESTIC_PASSWORD" "$@"; cat <&3; : >&4')
    (tmp_path / "restic").chmod(0o755)
    line = setup_line(S3, found)

    output = subprocess.check_output(
        [*ENTRYPOINT, "backup"], input=line + b"data", env={"PATH": f"{tmp_path}:/usr/bin:/bin"}
    )

    assert output.decode() == f"{password}|backup|data"
    assert (tmp_path / "key").read_text() == KEY
    assert b"hidden2" not in line


@pytest.mark.skipif(not shutil.which("ssh"), reason="ssh is not installed")
def test_an_ssh_error_is_reported_even_if_restic_drops_it(tmp_path, monkeypatch):
    monkeypatch.setattr(credentials, "DIRECTORY", str(tmp_path))
    as_restic = "(exec ssh -F none ${2#sftp.args=} -o ProxyCommand=true backup.invalid 2>/dev/null); exit 1"
    (tmp_path / "restic").write_text(f"#!/bin/sh\n{as_restic}")
    (tmp_path / "restic").chmod(0o755)
    line = setup_line(SFTP, parse_credentials((PASSWORDS + KEY + HOST_KEY).encode(), SFTP))

    done = subprocess.run(
        ENTRYPOINT, input=line, env={"PATH": f"{tmp_path}:/usr/bin:/bin"}, capture_output=True
    )

    assert b"UNKNOWN port 65535" in done.stderr  # ssh's name for a server behind a proxy command.


def read_frames(data):
    arguments = frames.backup_arguments("/file")
    reader = arguments[arguments.index("--") + 1 :]
    # restic may exit before it has passed on what its command wrote to the standard error.
    as_restic = '"$@" 3<&0 4>&2 2>/dev/null'
    return subprocess.run(["sh", "-c", as_restic, "sh", *reader], input=data, capture_output=True)


def test_frames_are_complete_only_with_the_end_marker():
    data = frames.frame(b"0\n") + frames.frame(b"") + frames.frame(b"rows") + frames.END

    assert (read_frames(data).returncode, read_frames(data).stdout) == (0, b"0\nrows")
    assert {read_frames(data[:length]).returncode for length in range(len(data))} == {1}


def test_a_failure_frame_makes_the_reader_fail_with_its_message():
    done = read_frames(frames.frame(b"half") + frames.failure("status 3:\n0\n") + frames.END)

    assert (done.returncode, done.stderr) == (1, b"status 3: 0\n")
