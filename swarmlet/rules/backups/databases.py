"""The commands that `database:` in a backup policy stands for, and how any backup's command is run.

They are shell scripts for the official images, and read those images' variables. A dump is plain SQL, which
the database's own client loads. Accounts that a new server has made keep the password that it gave them.
"""

from __future__ import annotations

from typing import NamedTuple

from swarmlet.api import pb


class Database(NamedTuple):
    dump: str
    prepare: str
    """Empties a new server of what its init scripts have made, and prints its data directory."""
    load: str
    query: str
    """Runs the SQL of its input, and prints each row as a line."""
    last_words: bytes
    """Near the end of a complete dump."""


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
"""

_POSTGRES = r"""
unset PGHOST PGHOSTADDR PGSERVICE PGDATABASE
PGUSER=$(setting POSTGRES_USER); PGPASSWORD=$(setting POSTGRES_PASSWORD PGPASSWORD)
export PGUSER="${PGUSER:-postgres}" PGPASSWORD PGOPTIONS="-c client_min_messages=error -c statement_timeout=0"
sql() { psql --no-psqlrc --no-password -qAt -v ON_ERROR_STOP=1 "$@"; }
"""
_POSTGRES_PREPARE = r"""
host=$(sql -d template1 -c "SELECT pg_read_file('/proc/sys/kernel/hostname', 0, 255)"); require_own "$host"
sql -d template1 <<'END'
SELECT format('ALTER DATABASE %I IS_TEMPLATE false', datname), format('DROP DATABASE %I (FORCE)', datname)
  FROM pg_database WHERE datname NOT IN ('template0', 'template1') \gexec
SELECT format('DROP TABLESPACE %I', spcname) FROM pg_tablespace WHERE spcname !~ '^pg_' \gexec
CREATE DATABASE postgres TEMPLATE template0;
SHOW data_directory;
END
"""
# The roles come before the first \connect, which needs the present password already.
_POSTGRES_LOAD = r"""
{
  echo 'CREATE TEMP TABLE present AS SELECT rolname, rolpassword FROM pg_authid WHERE rolpassword > $$$$;'
  LC_ALL=C sed '1,/^\\connect /{
    /^DROP ROLE /d
    s/^CREATE ROLE .*;$/DO $role$ BEGIN & EXCEPTION WHEN duplicate_object THEN NULL; END $role$;/
    /^\\connect /i\
UPDATE pg_authid a SET rolpassword = p.rolpassword FROM pg_temp.present p WHERE a.rolname = p.rolname;
  }'
} | sql -d postgres >/dev/null
"""

# With a random root password, only the application's user can log in. It has its one database.
_MYSQL = r"""
IFS='
'
user=root; MYSQL_PWD=$(setting MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD)
if [ -n "$MARIADB_RANDOM_ROOT_PASSWORD$MYSQL_RANDOM_ROOT_PASSWORD" ]; then
  user=$(setting MARIADB_USER MYSQL_USER); MYSQL_PWD=$(setting MARIADB_PASSWORD MYSQL_PASSWORD)
fi
export MYSQL_PWD
run() {
  "$@" --protocol=socket -hlocalhost -u"$user" --default-character-set=utf8mb4 --max-allowed-packet=1G
}
sql() { run "$client" --batch --raw --skip-column-names --binary-mode --comments "$@"; }
schemas="FROM information_schema.schemata WHERE schema_name NOT LIKE '#mysql50#%'
  AND schema_name NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema')"
"""
# INSERT IGNORE leaves the accounts of a new server alone, such as that of the image's health check.
_MYSQL_DUMP = r"""
names=$(sql -e "SELECT schema_name $schemas")
[ -n "$names" ] || fail "the server has no database that $user can read"
if [ "$user" = root ]; then
  grants=$(sql -e "SELECT table_name FROM information_schema.tables WHERE table_schema = 'mysql'
    AND table_type = 'BASE TABLE' AND table_name IN ('user', 'global_priv', 'db', 'tables_priv',
    'columns_priv', 'procs_priv', 'proxies_priv', 'roles_mapping', 'global_grants', 'role_edges',
    'default_roles')")
  echo 'USE mysql;'
  dump --skip-comments --skip-add-locks --no-create-info --insert-ignore --complete-insert mysql $grants
  echo 'FLUSH PRIVILEGES;'
fi
dump --routines --events --databases $names
echo '-- The dump is complete.'
"""
_MYSQL_PREPARE = r"""
host=$(sql -e 'SELECT @@hostname'); require_own "$host"
# Until the server restarts: no event changes the data, and a row in hexadecimal may be twice as long.
[ "$user" != root ] || sql -e 'SET GLOBAL event_scheduler = OFF, GLOBAL max_allowed_packet = 1073741824'
sql -e "SELECT CONCAT('DROP DATABASE \`', REPLACE(schema_name, '\`', '\`\`'), '\`;') $schemas" | sql
sql -e 'SELECT @@datadir'
"""
_MYSQL_LOAD = r"""
if [ "$user" = root ]; then sql --init-command='SET sql_log_bin = 0'; else sql; fi
"""


def _mysql_family(client: str, dump_command: str) -> Database:
    options = "--single-transaction --hex-blob --no-tablespaces --quote-names --comments"
    start = f'{_COMMON}{_MYSQL}client={client}\ndump() {{ run {dump_command} {options} "$@"; }}\n'
    scripts = (start + script for script in (_MYSQL_DUMP, _MYSQL_PREPARE, _MYSQL_LOAD, "sql"))
    return Database._make([*scripts, b"\n-- The dump is complete.\n"])


DATABASES = {
    "postgres": Database(
        dump=f"{_COMMON}{_POSTGRES}pg_dumpall --no-password --clean --if-exists",
        prepare=_COMMON + _POSTGRES + _POSTGRES_PREPARE,
        load=_COMMON + _POSTGRES + _POSTGRES_LOAD,
        query=f"{_COMMON}{_POSTGRES}sql -d template1",
        last_words=b"\n-- PostgreSQL database cluster dump complete\n",
    ),
    "mariadb": _mysql_family("mariadb", "mariadb-dump"),
    "mysql": _mysql_family("mysql", "mysqldump --set-gtid-purged=OFF"),
}


def dump_command(policy: pb.BackupPolicy) -> str:
    """Returns the script whose output is backed up; empty if the service's volumes are."""
    return DATABASES[policy.database].dump if policy.database in DATABASES else policy.command


def restore_command(policy: pb.BackupPolicy) -> str:
    return DATABASES[policy.database].load if policy.database in DATABASES else policy.restore_command


def in_shell(script: str) -> list[str]:
    """Returns the command that runs a script so that any failure in a pipeline counts."""
    return ["sh", "-c", _WITH_PIPEFAIL, "sh", script]
