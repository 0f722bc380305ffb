"""The shell scripts of `database: postgres`. `databases.Database` says what each one does.

pg_dumpall leaves out the configuration files in the data directory. So a dump begins with their entries, as
comments of the form "-- FILE: ENTRY".
"""

START = r"""
unset PGHOST PGHOSTADDR PGSERVICE PGDATABASE
PGUSER=$(setting POSTGRES_USER); PGPASSWORD=$(setting POSTGRES_PASSWORD PGPASSWORD)
export PGUSER="${PGUSER:-postgres}" PGPASSWORD PGOPTIONS="-c client_min_messages=error -c statement_timeout=0"
sql() { psql --no-psqlrc --no-password -qAt -v ON_ERROR_STOP=1 "$@"; }
data_directory() { sql -d template1 -c 'SHOW data_directory'; }
require_own_server() {
  host=$(sql -d template1 -c "SELECT pg_read_file('/proc/sys/kernel/hostname', 0, 255)")
  require_own "$host"
}
# Prints the option of DROP DATABASE that ends other sessions, if the server has it.
drop_option() {
  sql -d template1 -c "SELECT ' (FORCE)' WHERE current_setting('server_version_num')::int >= 130000"
}
# Prints the last entry of each setting in the data directory's files.
settings() {
  sql -d template1 <<'END'
SELECT DISTINCT ON (lower(name)) format('-- %s: %s = ''%s''',
    CASE WHEN sourcefile LIKE '%/postgresql.auto.conf' THEN 'postgresql.auto.conf' ELSE 'postgresql.conf' END,
    name,
    replace(replace(replace(replace(setting, E'\\', E'\\\\'), '''', ''''''), E'\n', E'\\n'), E'\r', E'\\r'))
  FROM pg_file_settings
  WHERE starts_with(sourcefile, current_setting('data_directory') || '/') AND setting IS NOT NULL
  ORDER BY lower(name), seqno DESC
END
}
# Prints a file of $directory without its comments.
rules() {
  [ ! -r "$directory/$1" ] || LC_ALL=C sed -e '/^[[:space:]]*#/d' -e '/^[[:space:]]*$/d' "$directory/$1"
}
accounts="SELECT concat_ws(' ', 'account', encode(convert_to(rolname, 'UTF8'), 'hex'),
  (rolname = current_user)::int, encode(convert_to(coalesce(rolpassword, ''), 'UTF8'), 'hex'))
  FROM pg_authid WHERE rolname !~ '^pg_';"
no_cron_jobs='cron.launch_active_jobs = off # while a dump is loaded'
"""

_DUMP = r"""
directory=$(data_directory)
settings
for file in pg_hba.conf pg_ident.conf; do rules $file | LC_ALL=C sed "s/^/-- $file: /"; done
pg_dumpall --no-password --clean --if-exists
"""

_CONFIGURE = r"""
directory=$(data_directory)
present=$(settings)
while IFS= read -r line; do
  case $line in "-- postgresql.conf: "* | "-- postgresql.auto.conf: "*) ;; *) continue ;; esac
  case $present in *"$line"*) continue ;; esac
  file=${line#-- }; file=${file%%:*}; entry=${line#*: }; name=${entry%% *}
  case $name in
    # The new server must not write into the former one's archive, or wait for its standbys.
    archive_* | restore_command | recovery_* | primary_* | synchronous_standby_names)
      echo "warning the setting $name is left out, because it is for the former server's archive or replicas"
      continue ;;
  esac
  before=$(cat "$directory/$file")
  if ! printf '%s\n' "$entry" 2>/dev/null >>"$directory/$file"; then
    echo "warning the setting $name is left out, because $file cannot be written"
  elif postgres -C max_connections -D "$directory" >/dev/null 2>&1; then
    echo restart
  else
    printf '%s\n' "$before" >"$directory/$file"
    echo "warning the setting $name is left out, because this version of PostgreSQL does not accept it"
  fi
done
"""

_AUTHORIZE = r"""
directory=$(data_directory)
head=$(cat)
for file in pg_hba.conf pg_ident.conf; do
  saved=$(printf '%s\n' "$head" | LC_ALL=C sed -n "s/^-- $file: //p")
  # Spaces differ between versions.
  [ -n "$saved" ] && [ "$(echo $saved)" != "$(echo $(rules $file))" ] || continue
  if [ -n "$is_copy" ]; then
    echo "warning $file is the new server's own, and differs from the one in the dump's first lines"
    continue
  fi
  before=$(cat "$directory/$file")
  if printf '%s\n' "$saved" 2>/dev/null >"$directory/$file"; then
    errors=$(sql -d template1 -c 'SELECT error FROM pg_hba_file_rules WHERE error IS NOT NULL LIMIT 1')
    [ -n "$errors" ] || continue
    printf '%s\n' "$before" >"$directory/$file"
  fi
  echo "warning $file is the new server's own, as the backup's cannot be used: ${errors:-it is read-only}"
done
"""

# Whatever the backup lacks must not come back through an init script. The jobs of pg_cron would change rows.
_PREPARE = r"""
require_own_server
if [ -n "$(sql -d template1 -c "SELECT 1 FROM pg_settings WHERE name = 'cron.launch_active_jobs'")" ]; then
  echo "$no_cron_jobs" >>"$(data_directory)/postgresql.auto.conf"
  sql -d template1 -c 'SELECT pg_reload_conf()' >/dev/null
fi
sql -d template1 -v force="$(drop_option)" <<'END'
SET default_transaction_read_only = off;
SELECT format('ALTER DATABASE %I IS_TEMPLATE false', datname), format('DROP DATABASE %I%s', datname, :'force')
  FROM pg_database WHERE datname NOT IN ('template0', 'template1') \gexec
SELECT format('DROP TABLESPACE %I', spcname) FROM pg_tablespace WHERE spcname !~ '^pg_' \gexec
CREATE TEMP VIEW others AS
  SELECT rolname FROM pg_roles WHERE rolname !~ '^pg_' AND rolname <> current_user AND oid <> 10;
SELECT format('REASSIGN OWNED BY %I TO CURRENT_USER', rolname), format('DROP OWNED BY %I', rolname)
  FROM others \gexec
SELECT format('DROP ROLE %I', rolname) FROM others \gexec
ALTER ROLE CURRENT_USER RESET ALL;
CREATE DATABASE postgres TEMPLATE template0;
END
"""

# The roles come before the first \connect, which needs the kept password already. From version 16 on, a
# superuser may be no valid grantor. Workers of extensions connect to the databases that the dump drops.
_LOAD = r"""
PGOPTIONS="$PGOPTIONS -c default_transaction_read_only=off -c timescaledb.restoring=on"
force=$(drop_option)
{
  echo 'CREATE TEMP TABLE kept (name text, password text);'
  insert_passwords kept
  echo "CREATE TEMP VIEW accounts AS $accounts"
  echo "CREATE FUNCTION pg_temp.text_of(text) RETURNS text LANGUAGE sql
    AS 'SELECT nullif(convert_from(decode(\$1, ''hex''), ''UTF8''), '''')';"
  LC_ALL=C sed '1,/^\\connect /{
    /^DROP ROLE /d
    s/^CREATE ROLE .*;$/DO $role$ BEGIN & EXCEPTION WHEN duplicate_object THEN NULL; END $role$;/
    s/^\(GRANT .*\) GRANTED BY .*;$/DO $role$ BEGIN &\
      EXCEPTION WHEN insufficient_privilege THEN \1; END $role$;/
    /^\\connect /i\
TABLE pg_temp.accounts;\
UPDATE pg_authid SET rolpassword = pg_temp.text_of(password)\
  FROM pg_temp.kept WHERE rolname = pg_temp.text_of(name);
  }
  /^COPY .* FROM stdin;$/,/^\\\.$/b
  /^-- Database "postgres" dump$/,/^\\connect /s/^\(DROP DATABASE postgres\);$/\1'"$force"';/
  /^-- Database "template1" dump$/,/^\\connect /s/^\(DROP DATABASE template1\);$/\1'"$force"';/'
} | sql -d postgres
file=$(data_directory)/postgresql.auto.conf
entries=$(cat "$file")
case $entries in *"$no_cron_jobs") printf %s "${entries%"$no_cron_jobs"}" >"$file" ;; esac
name=$(setting POSTGRES_DB)
sql -d template1 -v name="${name:-postgres}" <<'END'
SELECT format('warning the dump has no database %s, which POSTGRES_DB names', :'name')
  WHERE :'name' NOT IN (SELECT datname FROM pg_database);
END
"""

SCRIPTS = {
    "dump": _DUMP,
    "query": "sql -d template1",
    "accounts": 'sql -d template1 -c "$accounts"',
    "directory": "require_own_server; data_directory",
    "prepare": _PREPARE,
    "load": _LOAD,
    "configure": _CONFIGURE,
    "authorize": _AUTHORIZE,
}
