"""The secret with the repository's credentials, and how restic gets them.

They are the first line of the container's input. So they are in no task's spec, on no disk and in no list
of processes, and the passphrase of the swarm's state, which is in the same secret, stays on the managers.
"""

import re
import shlex
from dataclasses import dataclass, field

from swarmlet.api.errors import InvalidArgument
from swarmlet.util import textfile

PASSWORD = "RESTIC_PASSWORD"
PASSPHRASE = "SWARMLET_BACKUP_PASSPHRASE"
SIZE_BYTES_MAX = 64 << 10
DIRECTORY = "/run/backup"
"""A tmpfs in the container, for credentials that have to be files."""
# restic passes no standard input on to the command of --stdin-from-command, but descriptor 3. It may exit
# before it has passed on that command's error output, so the command writes to descriptor 4.
ENTRYPOINT = (
    "/bin/sh",
    "-ec",
    'IFS= read -r line; eval "$(printf %b "$line")"; exec restic "$@" 3<&0 4>&2',
    "restic",
)

_PEM = re.compile(r"^-----BEGIN ([A-Z ]{1,40})-----\n[A-Za-z0-9+/=\n]*-----END \1-----$", re.MULTILINE)
_GLUED_PEM = re.compile(r".-----BEGIN [A-Z ]{1,40}-----$")
"""What `cat` makes of a file that does not end with a line break, and a key."""
_VARIABLE = re.compile(r"(?:export +)?(\w+) *= *(.*)")
_COMMENT_AFTER_QUOTES = re.compile(r"""("[^"]*"|'[^']*')\s+#""")
_HOST_KEY = re.compile(r"\S+ (?:ssh|ecdsa|sk)-\S+ [A-Za-z0-9+/=]+(?: .*)?")
_KNOWN = re.compile(rf"{PASSWORD}|{PASSPHRASE}|RESTIC_COMPRESSION|RESTIC_PACK_SIZE|AWS_[A-Z_]+")
_SSH_OPTIONS = (
    f"-i {DIRECTORY}/key -o UserKnownHostsFile={DIRECTORY}/known_hosts -o StrictHostKeyChecking=yes "
    "-o BatchMode=yes -o ConnectTimeout=20 -o ServerAliveInterval=15"
)
_SET_SSH_LOG = 'ssh_log=; if (true 2>/dev/null >>/proc/$$/fd/2); then ssh_log=" -E /proc/$$/fd/2"; fi'
"""Makes ssh write its errors directly to the task's standard error: restic often drops them when ssh exits.

ssh would not start with a log that it cannot open.
"""


@dataclass(repr=False)
class Credentials:
    variables: dict[str, str] = field(default_factory=dict)
    passphrase: str = ""
    """Encrypts the backup of the swarm's state."""
    private_key: str = ""
    known_hosts: str = ""
    ca_certificates: str = ""


def parse_credentials(data: bytes, repository: str) -> Credentials:
    """Parses the secret of a backup repository.

    Raises InvalidArgument unless the data has all that the repository needs. Errors never quote a value.
    """
    if len(data) > SIZE_BYTES_MAX:
        raise InvalidArgument(f"it is larger than {SIZE_BYTES_MAX >> 10} KiB")
    try:
        text = textfile.decode(data, "line")
    except ValueError as error:
        raise InvalidArgument(str(error)) from None
    credentials = Credentials()
    for block in _PEM.finditer(text):
        if block[1] == "CERTIFICATE":
            credentials.ca_certificates += block[0] + "\n"
        elif block[1].endswith("PRIVATE KEY"):
            credentials.private_key = block[0] + "\n"
    lines = _PEM.sub(lambda block: "\n" * block[0].count("\n"), text).split("\n")
    for number, line in enumerate(map(str.strip, lines), start=1):
        if not line or line.startswith("#"):
            continue
        if _GLUED_PEM.search(line):
            raise InvalidArgument(
                f"line {number} ends with the beginning of a key or certificate: put a line break before "
                "its -----BEGIN"
            )
        if (variable := _VARIABLE.fullmatch(line)) and _KNOWN.fullmatch(variable[1]) and "\0" not in line:
            credentials.variables[variable[1]] = _unquoted(variable[2])
        elif _HOST_KEY.fullmatch(line):
            credentials.known_hosts += line + "\n"
        else:
            raise InvalidArgument(
                f"line {number} is neither {PASSWORD}=, {PASSPHRASE}=, a variable AWS_...=, "
                "a private key without a passphrase, a certificate nor a line of ssh-keyscan"
            )
    credentials.passphrase = credentials.variables.pop(PASSPHRASE, "")
    _check_complete(credentials, repository)
    return credentials


def check_no_comments(name: str, data: bytes) -> None:
    """Raises InvalidArgument if a value seems to be followed by a comment, which would be part of it.

    For new data only: a repository may have such a password already.
    """
    for number, line in enumerate(map(str.strip, textfile.decode(data, "line").split("\n")), start=1):
        if (variable := _VARIABLE.fullmatch(line)) is None:
            continue
        value = variable[2]
        if _COMMENT_AFTER_QUOTES.match(value) or (_unquoted(value) == value and re.search(r"\s#", line)):
            raise InvalidArgument(
                f"secret {name} cannot be used for backups: line {number} has a comment after its value. Put "
                "it on a line of its own. If the repository was made with this line, the comment is part of "
                "its password: put quotes around all that follows the ="
            )


def setup_line(repository: str, credentials: Credentials) -> bytes:
    """Returns the line of shell that sets up restic's variables and key files. ENTRYPOINT evaluates it."""
    variables = {**credentials.variables, "RESTIC_REPOSITORY": repository}
    files = {"key": credentials.private_key, "known_hosts": credentials.known_hosts}
    if credentials.ca_certificates:
        files["ca.pem"] = credentials.ca_certificates
        variables["RESTIC_CACERT"] = f"{DIRECTORY}/ca.pem"
    script = [f"export {name}={shlex.quote(value)}" for name, value in variables.items()]
    script += [
        f"(umask 077; printf %s {shlex.quote(text)} >{DIRECTORY}/{name})" for name, text in files.items()
    ]
    if repository.startswith("sftp:"):
        script += [_SET_SSH_LOG, f'set -- -o {shlex.quote(f"sftp.args={_SSH_OPTIONS}")}"$ssh_log" "$@"']
    return "\n".join(script).replace("\\", "\\\\").replace("\n", "\\n").encode() + b"\n"


def _unquoted(value: str) -> str:
    is_quoted = len(value) > 1 and value[0] == value[-1] and value[0] in "\"'"
    return value[1:-1] if is_quoted else value


def _check_complete(credentials: Credentials, repository: str) -> None:
    """Raises InvalidArgument if a required credential is missing, or password and passphrase are equal."""
    password = credentials.variables.get(PASSWORD)
    if not password or not credentials.passphrase:
        raise InvalidArgument(f"it has no line {PASSPHRASE if password else PASSWORD}=...")
    if password == credentials.passphrase:
        raise InvalidArgument(f"{PASSPHRASE} must differ from {PASSWORD}, which workers get")
    if repository.startswith("sftp:") and not credentials.private_key:
        raise InvalidArgument("it has no private key, which SFTP needs: add the content of the key's file")
    if repository.startswith("sftp:") and not credentials.known_hosts:
        raise InvalidArgument('it has no host key, which SFTP needs: add the output of "ssh-keyscan HOST"')
