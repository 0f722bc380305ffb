"""The commands that `database:` in a backup policy stands for, and how any backup's command is run.

They are shell scripts for the official images, and read those images' variables. A dump is plain SQL, which
the database's own client loads. `postgres_scripts` and `mysql_scripts` have the text.

Scripts report in lines of their output: "warning TEXT", "restart", and the lines that `accounts` reads.
"""

from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.backups.databases import mysql_scripts, postgres_scripts

POSTGRES = "PostgreSQL"
MYSQL = "MariaDB or MySQL"
"""The families. Databases of one family have dumps and files of the same form."""


class Database(NamedTuple):
    title: str
    family: str
    client: str
    """The program that the scripts need."""
    end_marker: bytes
    """Near the end of a complete dump."""
    dump: str
    query: str
    """Runs the SQL of its input, and prints each row as a line."""
    accounts: str
    """Prints the server's accounts."""
    directory: str
    """Prints the data directory. Fails if the server is another task's."""
    prepare: str
    """Empties a new server of what its init scripts have made."""
    load: str
    """Reads `accounts.load_input`, and then the dump. Prints the accounts as the dump has them."""
    configure: str = ""
    """Gives a new server the settings in its input, a dump's first lines. May ask for a restart."""
    authorize: str = ""
    """Does the same with the rules for logins, which take effect at the next start."""


# Without pipefail, "pg_dumpall | gzip" would succeed whatever pg_dumpall does. Debian's sh lacks it.
_WITH_PIPEFAIL = (
    'if command -v bash >/dev/null; then exec bash -o pipefail -c "$1"; fi; '
    '(set -o pipefail) 2>/dev/null && set -o pipefail; eval "$1"'
)
_COMMON = r"""
set -ef
fail() { echo "$1" >&2; exit 1; }
# Prints the first of these variables that is set, or the content of its _FILE.
setting() {
  for name; do
    eval "value=\${$name:-} file=\${${name}_FILE:-}"
    if [ -n "$value" ]; then printf %s "$value"; return; elif [ -n "$file" ]; then cat "$file"; return; fi
  done
}
# A mounted socket could lead to the server that is in use.
require_own() {
  [ "$1" = "$(cat /proc/sys/kernel/hostname)" ] || fail "the server that answers is not this task's own"
}
# Reads the passwords before a dump, and prints SQL that adds them to this table.
insert_passwords() {
  while IFS=' ' read -r kept_name kept_password && [ -n "$kept_name" ]; do
    echo "INSERT INTO $1 VALUES ('$kept_name', '$kept_password');"
  done
}
"""
_AS_COPY = "is_copy=1\n"
_AS_ORIGINAL = "is_copy=\n"


def _with_preamble(start: str, scripts: dict[str, str]) -> dict[str, str]:
    """Prefixes each script with the common shell functions and with `start`."""
    return {name: _COMMON + start + text for name, text in scripts.items()}


def _mysql_family(title: str, client: str, dump_command: str) -> Database:
    """Builds the Database for MariaDB or MySQL, which share their scripts."""
    start = f"client={client} dump_command='{dump_command}'\n{mysql_scripts.START}"
    end_marker = b"\n-- The dump is complete.\n"
    return Database(title, MYSQL, client, end_marker, **_with_preamble(start, mysql_scripts.SCRIPTS))


DATABASES = {
    "postgres": Database(
        POSTGRES,
        POSTGRES,
        "psql",
        b"\n-- PostgreSQL database cluster dump complete\n",
        **_with_preamble(postgres_scripts.START, postgres_scripts.SCRIPTS),
    ),
    "mariadb": _mysql_family("MariaDB", "mariadb", "mariadb-dump"),
    "mysql": _mysql_family("MySQL", "mysql", "mysqldump"),
}


def dump_command(policy: pb.BackupPolicy) -> str:
    """Returns the script whose output is backed up; empty if the service's volumes are."""
    return DATABASES[policy.database].dump if policy.database in DATABASES else policy.command


def can_load(policy: pb.BackupPolicy) -> bool:
    """Whether the policy says how a dump is loaded."""
    return policy.database in DATABASES or bool(policy.restore_command)


def for_target(script: str, *, is_copy: bool) -> str:
    """Prefixes the script with `is_copy`: whether the dump is another service's, whose logins are ignored."""
    return (_AS_COPY if is_copy else _AS_ORIGINAL) + script


def reported_warnings(output: bytes) -> list[str]:
    """Returns the text of each "warning TEXT" line in a script's output."""
    lines = output.decode(errors="replace").splitlines()
    return [line.removeprefix("warning ") for line in lines if line.startswith("warning ")]


def asks_for_restart(output: bytes) -> bool:
    return b"restart" in output.splitlines()


def in_shell(script: str) -> list[str]:
    """Returns the command that runs a script so that any failure in a pipeline counts."""
    return ["sh", "-c", _WITH_PIPEFAIL, "sh", script]
