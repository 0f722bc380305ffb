"""The shell scripts of `database: mariadb` and `mysql`. `databases.Database` says what each one does.

They need the variables `client` and `dump_command`. With a random root password, only the application's user
can log in. It has its one database, and neither saves nor loads accounts.
"""

START = r"""
IFS='
'
user=root; MYSQL_PWD=$(setting MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD)
application=$(setting MARIADB_USER MYSQL_USER)
if [ -n "$MARIADB_RANDOM_ROOT_PASSWORD$MYSQL_RANDOM_ROOT_PASSWORD" ]; then
  user=$application; MYSQL_PWD=$(setting MARIADB_PASSWORD MYSQL_PASSWORD)
fi
export MYSQL_PWD
run() {
  program=$1; shift
  "$program" --protocol=socket -hlocalhost -u"$user" --default-character-set=utf8mb4 \
    --max-allowed-packet=1G "$@"
}
sql() { run "$client" --batch --raw --skip-column-names --binary-mode --comments "$@"; }
hex() { printf %s "$1" | od -An -v -tx1 | tr -d ' \n'; }
require_own_server() { host=$(sql -e 'SELECT @@hostname'); require_own "$host"; }
grant_tables() {
  sql -e "SELECT table_name FROM information_schema.tables WHERE table_schema = 'mysql'
    AND table_type = 'BASE TABLE' AND table_name IN ('user', 'global_priv', 'db', 'tables_priv',
    'columns_priv', 'procs_priv', 'proxies_priv', 'roles_mapping', 'global_grants', 'role_edges',
    'default_roles')"
}
schemas="FROM information_schema.schemata WHERE schema_name NOT LIKE '#mysql50#%'
  AND schema_name NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema')"
# The server's own accounts, and that of the image's health check, whose password lies in the data directory.
internal="('mariadb.sys', 'mysql.sys', 'mysql.session', 'mysql.infoschema', 'healthcheck')"
account="HEX(CONCAT(TRIM(user), '@', TRIM(host)))"
accounts="SELECT CONCAT_WS(' ', 'account', $account,
  HEX(user) IN (HEX('root'), UPPER('$(hex "$application")')),
  CONCAT(HEX(plugin), '20', HEX(COALESCE(authentication_string, ''))))
  FROM mysql.user WHERE user NOT IN $internal;"
"""

# --dump-history refuses tables whose history is kept by transaction ids.
_DUMP = r"""
dump() {
  case $dump_command in mysqldump) set -- --set-gtid-purged=OFF "$@" ;; esac
  run "$dump_command" --single-transaction --hex-blob --no-tablespaces --quote-names --comments "$@"
}
names=$(sql -e "SELECT schema_name $schemas")
[ -n "$names" ] || fail "the server has no database that $user can read"
if [ "$user" = root ]; then
  grants=$(grant_tables)
  echo 'USE mysql;'
  dump --skip-comments --skip-add-locks --no-create-info --insert-ignore --complete-insert mysql $grants
  echo 'FLUSH PRIVILEGES;'
fi
history=
case $("$dump_command" --help) in *--dump-history*)
  history=$(sql -e "SELECT '--dump-history' FROM DUAL WHERE NOT EXISTS (SELECT 1
    FROM information_schema.columns WHERE generation_expression = 'ROW START' AND data_type = 'bigint')") ;;
esac
dump --routines --events $history --databases -- $names
echo '-- The dump is complete.'
"""

_PREPARE = r"""
require_own_server
# Until the server restarts: no event changes the data, and a row in hexadecimal may be twice as long.
[ "$user" != root ] || sql -e 'SET GLOBAL event_scheduler = OFF, GLOBAL max_allowed_packet = 1073741824'
sql -e "SELECT CONCAT('DROP DATABASE \`', REPLACE(schema_name, '\`', '\`\`'), '\`;') $schemas" | sql
"""

# The dump's accounts and grants replace those of the new server. All of it happens in one session, which
# keeps its rights meanwhile. Of the former accounts, those return that the service cannot do without.
_LOAD = r"""
owner_column() { case $1 in role_edges) echo to_user ;; *) echo user ;; esac; }
set_accounts_aside() {
  echo 'CREATE TEMPORARY TABLE mysql.kept (name text, password text);'
  insert_passwords mysql.kept
  for table in $grants; do
    echo "CREATE TEMPORARY TABLE mysql.new_$table AS SELECT * FROM mysql.$table;"
    echo "DELETE FROM mysql.$table WHERE $(owner_column $table) NOT IN $internal;"
  done
}
complete_accounts() {
  echo "$accounts"
  echo "SET @has_none = NOT EXISTS (SELECT 1 FROM mysql.user WHERE user = 'root');"
  echo "SET @lacks_root = NOT EXISTS (SELECT 1 FROM mysql.user WHERE user = 'root' AND host = 'localhost');"
  echo "SET @application = UPPER('${is_copy:+$(hex "$application")}');"
  for table in $grants; do
    owner=$(owner_column $table)
    echo "INSERT IGNORE INTO mysql.$table SELECT * FROM mysql.new_$table WHERE @has_none
      OR (@lacks_root AND $owner = 'root' AND ${owner%user}host = 'localhost')
      OR ($owner <> '' AND HEX($owner) = @application);"
  done
  plugin="CONVERT(SUBSTRING_INDEX(UNHEX(kept.password), ' ', 1) USING utf8mb4)"
  hash="CONVERT(SUBSTRING(UNHEX(kept.password), LENGTH($plugin) + 2) USING utf8mb4)"
  case $grants in
    *global_priv*) table=global_priv
      change="priv = JSON_SET(priv, '\$.plugin', $plugin, '\$.authentication_string', $hash)" ;;
    *) table=user change="plugin = $plugin, authentication_string = $hash" ;;
  esac
  echo "UPDATE mysql.$table JOIN mysql.kept ON UNHEX(kept.name) = UNHEX($account) SET $change;"
  echo 'FLUSH PRIVILEGES;'
}
if [ "$user" = root ]; then
  grants=$(grant_tables)
  { set_accounts_aside; cat; echo; complete_accounts; } | sql --init-command='SET sql_log_bin = 0'
else
  insert_passwords unused >/dev/null
  LC_ALL=C sed '/^USE mysql;$/,/^FLUSH PRIVILEGES;$/d' | sql
fi
name=$(setting MARIADB_DATABASE MYSQL_DATABASE)
found=$(sql -e "SELECT 1 $schemas AND HEX(schema_name) = UPPER('$(hex "$name")')")
if [ -n "$name" ] && [ -z "$found" ]; then
  echo "warning the dump has no database $name, which the service's variables name"
fi
"""

SCRIPTS = {
    "dump": _DUMP,
    "query": "sql",
    "accounts": '[ "$user" != root ] || sql -e "$accounts"',
    "directory": "require_own_server; sql -e 'SELECT @@datadir'",
    "prepare": _PREPARE,
    "load": _LOAD,
}
