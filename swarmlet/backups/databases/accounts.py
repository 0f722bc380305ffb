"""Which passwords a restored database has, and what the user is told about its accounts. Pure.

The accounts are the dump's. But a restore must neither lock out the applications that log in now, nor revive
a password that was changed, nor give a second database the passwords of production. So an account keeps the
password that it has in the service's running server. Only hashes are read. They are salted, so two different
hashes may well be of the same password.

`is_copy` says that the dump is not the service's own, as when staging is filled with production's data.
"""

import re
from collections.abc import Collection, Mapping
from typing import NamedTuple

from swarmlet.util.plurals import first_few, plural

_LINE = re.compile(rb"^account ((?:[0-9a-fA-F]{2})+) ([01]) ([0-9a-fA-F]*)$", re.MULTILINE)
_NAMES_MAX = 20
_REMOVED = "the restored database lacks the {}, as the dump does"
_TAKEN_OVER = "the password in the dump now also works here, for the {}"
_PRESENT = "the present password stays, and differs from the backup's, for the {}"
_INITIAL = "the service's variables have set the password, which may differ from the backup's, for the {}"


class Account(NamedTuple):
    password: str
    """The hash, in hexadecimal."""
    is_of_variables: bool
    """Whether the image's environment variables created the account, as opposed to an init script."""


type Accounts = Mapping[str, Account]
"""Accounts by their hex-encoded names."""


def parse_accounts(output: bytes) -> Accounts:
    """Reads a script's lines of the form "account NAME IS_OF_VARIABLES PASSWORD"."""
    return {
        name.decode(): Account(password.decode(), is_of_variables == b"1")
        for name, is_of_variables, password in _LINE.findall(output)
    }


def kept_passwords(running: Accounts, new: Accounts, *, is_copy: bool) -> Accounts:
    """Returns the accounts whose passwords replace the dump's. `new` are those of the new, empty server.

    Init scripts run only once, so few people keep them current: the service's own backup overrides them.
    """
    initial = {
        name: account
        for name, account in new.items()
        if account.password and (is_copy or account.is_of_variables)
    }
    return {**initial, **running}


def load_input(kept_accounts: Accounts) -> bytes:
    """Returns what a `load` script reads before the dump."""
    return "".join(f"{name} {account.password}\n" for name, account in kept_accounts.items()).encode() + b"\n"


def account_warnings(
    *, dumped: Accounts, restored: Accounts, running: Accounts, kept_accounts: Accounts, is_copy: bool
) -> list[str]:
    """Returns warnings about accounts that the restore removed, or whose password the user may not expect."""
    differing = {
        name
        for name in dumped.keys() & kept_accounts.keys()
        if dumped[name].password != kept_accounts[name].password
    }
    removed = running.keys() - restored.keys()
    taken_over = {name for name in dumped.keys() - kept_accounts.keys() if dumped[name].password}
    findings = {_REMOVED: removed}
    if is_copy:
        # That the second database's own passwords differ is what the user wants.
        findings[_TAKEN_OVER] = taken_over
    else:
        findings[_PRESENT] = differing & set(running)
        findings[_INITIAL] = differing - set(running)
    return [text.format(_format_account_names(names)) for text, names in findings.items() if names]


def _format_account_names(names: Collection[str]) -> str:
    decoded = sorted(bytes.fromhex(name).decode(errors="replace") for name in names)
    return f"{plural(len(names), 'account')} {first_few(decoded, _NAMES_MAX)}"
