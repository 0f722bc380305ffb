"""Detects from a dump's text which program made it, and whether it is complete.

A database's client loads an empty file, or half of a dump, without an error. So a restore checks the dump's
beginning before it starts a server, and its end before it closes the client's input.
"""

import codecs
import re
from typing import NamedTuple

from swarmlet.api.errors import FailedPrecondition
from swarmlet.backups.databases.databases import DATABASES, MYSQL, POSTGRES

HEAD_BYTES = 256 << 10
"""How much of a dump's start is searched for its settings and its format."""
_BINARY_TEST_BYTES = 512
_OVERLAP_BYTES = 100
"""Longer than any marker line, which may span two chunks."""
_NO_STATEMENT = re.compile(rb"(?:[\s\0]++|--[^\r\n]*+|/\*M!999999[^\r\n]*+|USE mysql;)*+")
_TABLE = re.compile(rb"\n(?:CREATE (?:[A-Z]+ ){0,3}TABLE|COPY|INSERT INTO|REPLACE INTO|LOCK TABLES) ")
_OF_MARIADB = re.compile(rb"^-- (MariaDB dump |Server version\t.*MariaDB)", re.MULTILINE)
_OF_MYSQL = re.compile(rb"^-- MySQL dump ", re.MULTILINE)
_LOGIN = '-U "${POSTGRES_USER:-postgres}" -d "$POSTGRES_DB"'
"""Without a name, the database is that of the user, as in the official image."""


class Section(NamedTuple):
    """The lines with which a program begins and ends its output."""

    openings: tuple[bytes, ...]
    closings: tuple[bytes, ...]


class Format(NamedTuple):
    family: str
    """The databases that can load it, as `Database.family` names them."""
    start: re.Pattern[bytes]
    """Matches somewhere in the head of a dump of this format."""
    sections: tuple[Section, ...] = ()
    """The dump's own, and those that it may contain. An archive has none: its reader detects truncation."""
    name: str = ""
    reader: str = ""
    """The command that loads it, if `database` cannot. `name` says what it is then."""

    @property
    def is_text(self) -> bool:
        return bool(self.sections)


_PG_DUMPALL = Section((b"\n-- PostgreSQL database cluster dump\n",), (DATABASES["postgres"].end_marker,))
_PG_DUMP = Section((b"\n-- PostgreSQL database dump\n",), (b"\n-- PostgreSQL database dump complete\n",))
# Its comments can be turned off, so the markers are the statements that save and restore session settings.
_MYSQLDUMP = Section(
    (b" SET @OLD_CHARACTER_SET_CLIENT=", b" SET @OLD_SQL_MODE="),
    (b"=@OLD_CHARACTER_SET_CLIENT", b"=@OLD_SQL_MODE", b"=IFNULL(@OLD_SQL_MODE,"),
)
_SQLITE = Section((b"\nBEGIN TRANSACTION;\n",), (b"\nCOMMIT;",))
_ARCHIVE = Format(
    POSTGRES,
    re.compile(rb"(?s)(?:toc\.dat\0.{504})?PGDMP"),
    name="an archive of pg_dump, in its custom or tar format",
    reader=f"pg_restore {_LOGIN} --clean --if-exists --no-owner --no-acl --exit-on-error",
)
_TEXT_FORMATS = (
    Format(POSTGRES, re.compile(rb"(?m)^-- PostgreSQL database cluster dump\r?$"), (_PG_DUMPALL, _PG_DUMP)),
    Format(
        POSTGRES,
        re.compile(rb"(?m)^-- PostgreSQL database dump\r?$"),
        (_PG_DUMP,),
        name="a dump of pg_dump, which has one database and no accounts",
        reader=f"psql {_LOGIN} -v ON_ERROR_STOP=1",
    ),
    Format(
        MYSQL,
        re.compile(
            rb"(?m)^(?:-- (?:MariaDB|MySQL) dump \d|/\*!\d+ SET @OLD_(?:CHARACTER_SET_CLIENT|SQL_MODE)=)"
        ),
        (_MYSQLDUMP,),
    ),
    Format("SQLite", re.compile(rb"(?m)^PRAGMA foreign_keys=OFF;\r?\nBEGIN TRANSACTION;"), (_SQLITE,)),
)


class DumpReader:
    """Validates a streamed dump, and removes the byte order mark and CRLF line ends that Windows adds.

    Only SQL of a known program is changed, or checked for its end: other dumps may be binary.
    """

    def __init__(self, head: bytes) -> None:
        """Detects the format and encoding from `head`: the dump's first HEAD_BYTES or more, or all of it."""
        mark, self._encoding = _encoding_of(head)
        self._is_binary = b"\0" in head[:_BINARY_TEST_BYTES]
        text = head.removeprefix(mark)
        if self._encoding != "utf-8":
            text = text.decode(self._encoding, "replace").encode()
        self.format = _format_of(text)
        is_whole = len(head) < HEAD_BYTES or not text.strip(b"\0")
        self._is_empty = is_whole and not self.format and bool(_NO_STATEMENT.fullmatch(text))
        self._is_text = self.format is not None and self.format.is_text
        self._has_crlf = self.format is not None and self._is_text and _has_crlf(text, self.format)
        self._bom = mark
        """What is still to be skipped of its byte order mark."""
        self.head = text.replace(b"\r\n", b"\n") if self._has_crlf else text
        self._pending_cr = b""
        self._overlap = b""
        self._open_sections = set(self.format.sections[:1] if self.format else ())
        """The sections that have not ended."""
        self._has_table = False

    @property
    def database(self) -> str:
        """The name of the database that has made the dump; empty if it is unknown."""
        family = self.format.family if self.format else ""
        if family == MYSQL and _OF_MARIADB.search(self.head):
            return DATABASES["mariadb"].title
        if family == MYSQL and _OF_MYSQL.search(self.head):
            return DATABASES["mysql"].title
        return family

    @property
    def is_truncated(self) -> bool:
        """After the last chunk: whether the dump lacks the lines with which its program ends it."""
        return bool(self._open_sections)

    @property
    def has_no_table(self) -> bool:
        """After the last chunk: whether it is known to have neither a table nor a row."""
        return self._is_text and not self._has_table

    @property
    def advice(self) -> str:
        """Says what the dump is and which command loads it; empty unless `database` cannot load it."""
        if self.format is None or not self.format.reader:
            return ""
        return f"This is {self.format.name}. To load it, give\n  --command '{self.format.reader}'"

    def needs_other_command(self, command: str) -> bool:
        """Whether the dump is an archive, and the command does not run the program that reads those."""
        return self.format is _ARCHIVE and _ARCHIVE.reader.split()[0] not in command

    def check_head(self, database: str, *, is_loaded_by_command: bool) -> None:
        """Raises FailedPrecondition if the dump cannot be loaded. `database` is the target's, if known."""
        if self._is_empty:
            raise FailedPrecondition("the dump is empty: check the command that has made it")
        target = DATABASES.get(database)
        if target is not None and self.format is not None and self.format.family != target.family:
            raise FailedPrecondition(
                f"this is a dump of {self.database}, which cannot be loaded into {target.title}. "
                "Check the names of the dump and of the service, and --database if you gave it"
            )
        is_marked_archive = self.format is _ARCHIVE and bool(self._bom)
        if is_marked_archive or (self.format is not None and self._encoding != "utf-8"):
            raise FailedPrecondition(self._describe_encoding())
        if is_loaded_by_command or target is None:
            return
        if self.advice:
            raise FailedPrecondition(f'"database: {database}" cannot load this dump. {self.advice}')
        if self._is_binary:
            raise FailedPrecondition(
                f'the dump is not SQL in UTF-8, which "database: {database}" needs. If it is compressed, '
                "other than with gzip, unpack it first. For another format, give --command with the "
                "command that reads it"
            )

    def take(self, chunk: bytes) -> bytes:
        """Scans the next chunk, and returns it without byte order mark and CRLF if the dump is known SQL."""
        if not self._is_text:
            return chunk
        data = self._pending_cr + chunk
        self._pending_cr = b""
        if self._bom:
            # The first chunks may be shorter than the mark.
            skipped = min(len(self._bom), len(data))
            self._bom = self._bom[skipped:]
            data = data[skipped:]
        if self._has_crlf:
            # It may be the first half of a line's end.
            if data.endswith(b"\r"):
                self._pending_cr = b"\r"
            data = data.removesuffix(self._pending_cr).replace(b"\r\n", b"\n")
        self._scan(data)
        return data

    def _scan(self, data: bytes) -> None:
        """Records which sections the data opens or closes, and whether it contains a table."""
        assert self.format is not None
        text = self._overlap + data
        self._overlap = text[-_OVERLAP_BYTES:]
        # Several dumps may follow each other, and the user's own statements may follow the last.
        for section in self.format.sections:
            opened_at = max(map(text.rfind, section.openings))
            closed_at = max(map(text.rfind, section.closings))
            if opened_at > closed_at:
                self._open_sections.add(section)
            elif closed_at > opened_at:
                self._open_sections.discard(section)
        self._has_table = self._has_table or bool(_TABLE.search(text))

    def _describe_encoding(self) -> str:
        """Returns the error message for a dump that PowerShell has re-encoded."""
        # It is not converted: PowerShell has read the dump in the console's code page, not as UTF-8.
        encoding = self._encoding.removesuffix("-le").removesuffix("-be").upper()
        cause = (
            f'the dump was saved as text in {encoding}. PowerShell does that with ">" and Out-File, and '
            "damages binary data and letters such as ü on the way. Make the dump again, and let the program "
            'write the file: "pg_dump --file", "mariadb-dump --result-file" or '
            '"swarmlet backup export --output"'
        )
        if not self._is_text:
            return cause
        # With the byte order in its name, iconv turns a mark into UTF-8's, which is no obstacle.
        source = encoding + self._encoding[-2:].upper()
        return f'{cause}. If its text is intact, convert it with "iconv -f {source} -t UTF-8"'


def is_plain_sql(head: bytes) -> bool:
    """Whether `head` begins an SQL dump of a known program, to which comments can be prepended."""
    dump_format = _format_of(head)
    return dump_format is not None and dump_format.is_text and head.startswith((b"--", b"/*", b"USE mysql;"))


def _encoding_of(head: bytes) -> tuple[bytes, str]:
    """Returns a dump's byte order mark, which may be empty, and its encoding. Dumps begin with ASCII."""
    for mark, encoding in ((codecs.BOM_UTF16_LE, "utf-16-le"), (codecs.BOM_UTF16_BE, "utf-16-be")):
        if head.startswith(mark):
            return mark, encoding
    if head[:2].count(0) == 1:
        return b"", "utf-16-le" if head[0] else "utf-16-be"
    return codecs.BOM_UTF8 if head.startswith(codecs.BOM_UTF8) else b"", "utf-8"


def _format_of(head: bytes) -> Format | None:
    if _ARCHIVE.start.match(head):
        return _ARCHIVE
    # Other archives may have dumps inside.
    if b"\0" in head[:_BINARY_TEST_BYTES]:
        return None
    # The first one counts: a dump of pg_dumpall has those of pg_dump inside, and a row may have any text.
    starts = {
        match.start(): candidate for candidate in _TEXT_FORMATS if (match := candidate.start.search(head))
    }
    return starts[min(starts)] if starts else None


def _has_crlf(head: bytes, dump_format: Format) -> bool:
    """Whether the program's own first line ends with CRLF. Lines before it may be from elsewhere."""
    match = dump_format.start.search(head)
    return match is not None and head[match.start() :].partition(b"\n")[0].endswith(b"\r")
