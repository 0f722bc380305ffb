"""Streaming parsers for a database's dump and its client's errors. A restore is checked against both."""

import re
from dataclasses import dataclass

LINE_BYTES_MAX = 4 << 20
"""Dumps put a longer row on a line of its own, so its start is enough."""
TABLES_MAX = 200_000
_END_BYTES = 1000
_COMMENTS = re.compile(rb"(?:--.*\n|\n)*")
_NAME = rb'(?:"[^"]*"|[^ "])+'
_COPY = re.compile(rb"COPY (%b) .*FROM stdin;" % _NAME)
_MYSQL_TABLE = re.compile(rb"-- Dumping data for table (`.*`)")
_SQL_ERROR = re.compile(rb"(psql:\S* )?(ERROR|FEHLER|ERREUR|ERRORE)\b")
# Errors about objects that a new server already has. The rest of the dump still configures them.
_HARMLESS = re.compile(rb'ERROR: +((role|database) ".*" already exists|current user cannot be dropped)$')


def leading_comments(head: bytes) -> bytes:
    """Returns the comments before a dump's first statement, which have the server's settings."""
    match = _COMMENTS.match(head)
    return match[0] if match else b""


class _LineParser:
    def __init__(self) -> None:
        self._partial_line = b""

    def feed(self, data: bytes) -> None:
        """Parses each complete line, and buffers the unfinished one."""
        *lines, rest = data.split(b"\n")
        for line in lines:
            self._parse_line(self._partial_line + line)
            self._partial_line = b""
        if len(self._partial_line) < LINE_BYTES_MAX:
            self._partial_line += rest

    def _parse_line(self, line: bytes) -> None:
        raise NotImplementedError


@dataclass
class Table:
    selection: bytes
    """The dump's own line that selects the table's database."""
    name: bytes
    """As the dump quotes it."""
    has_history: bool = False
    """Whether MariaDB keeps the former versions of its rows, which a dump has too."""
    rows: int = 0


class DumpContents(_LineParser):
    """The tables in a dump of `databases.databases`, with their numbers of rows."""

    def __init__(self, database: str) -> None:
        super().__init__()
        self.tables: list[Table] = []
        self.end = b""
        self._is_postgres = database == "postgres"
        self._selection = b""
        self._is_announced = False
        self._has_history = False
        self._table: Table | None = None

    def feed(self, data: bytes) -> None:
        self.end = (self.end + data[-_END_BYTES:])[-_END_BYTES:]
        super().feed(data)

    def count_queries(self) -> bytes:
        """Returns SQL that prints the number of rows of each table."""
        lines = []
        selection = b""
        for table in self.tables:
            if table.selection != selection:
                lines.append(selection := table.selection)
            versions = b" FOR SYSTEM_TIME ALL" if table.has_history else b""
            lines.append(b"SELECT COUNT(*) FROM %b%b;" % (table.name, versions))
        return b"\n".join([*lines, b""])

    def _parse_line(self, line: bytes) -> None:
        """Counts the line's rows for the current table. Outside of table data, parses it as a statement."""
        if self._table is None:
            self._parse_statement(line)
        elif line == b"\\." if self._is_postgres else line.startswith((b"UNLOCK TABLES;", b"-- ")):
            self._table = None
            self._parse_statement(line)
        else:
            self._table.rows += 1 if self._is_postgres else _inserted_rows(line)

    def _parse_statement(self, line: bytes) -> None:
        """Records a change of database, a table's versioning, or the start of a table's data."""
        if line.startswith(b"\\connect " if self._is_postgres else b"USE `"):
            self._selection = line
        elif line.startswith(b"-- Data for Name: "):
            self._is_announced = True
        elif line.startswith(b") ENGINE=") and not self._is_postgres:
            # The table's comment comes first, and may say anything.
            self._has_history = b" WITH SYSTEM VERSIONING" in line.rpartition(b"'")[2]
        elif match := (self._is_announced and _COPY.fullmatch(line)) or _MYSQL_TABLE.fullmatch(line):
            self._is_announced = False
            self._table = Table(self._selection, match[1], self._has_history)
            if len(self.tables) < TABLES_MAX:
                self.tables.append(self._table)


class ClientErrors(_LineParser):
    """The standard error of a restore command. psql exits with 0 after errors in SQL, unless told not to."""

    def __init__(self) -> None:
        super().__init__()
        self.first_error = b""
        self.end = b""
        """The tail of the output, without the harmless errors."""

    def _parse_line(self, line: bytes) -> None:
        """Keeps the line unless it is blank or harmless, and records the first SQL error."""
        if line.strip() and not _HARMLESS.search(line):
            self.end = (self.end + line + b"\n")[-_END_BYTES:]
            if not self.first_error and _SQL_ERROR.match(line):
                self.first_error = line[:_END_BYTES]


def _inserted_rows(line: bytes) -> int:
    """Counts the rows on a line of an INSERT: MySQL writes them on one line, MariaDB on one each."""
    values = line.partition(b" VALUES")[2].lstrip() if line.startswith(b"INSERT INTO ") else line
    if not values.startswith(b"("):
        return 0
    outside_of_strings = values.replace(b"\\\\", b"").replace(b"\\'", b"").split(b"'")[::2]
    return 1 + b"".join(outside_of_strings).count(b"),(")
