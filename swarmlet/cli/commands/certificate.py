"""`swarmlet certificate`: the certificates of routes. Also the flags for the swarm's ACME settings.

Keys and passphrases come from files or a prompt, never from the command line.
"""

import sys
from datetime import UTC, datetime
from functools import cache, partial
from typing import Any, NoReturn
lazy from collections.abc import Callable, Mapping, Sequence

import click

from swarmlet.cli.commands.inspection import inspect
from swarmlet.cli.commands.secret_config import read_data
from swarmlet.cli.framework.command import BoolFlag, Group
from swarmlet.cli.framework.completion import files, names
from swarmlet.cli.framework.flags import format_flag, template_flag, together
from swarmlet.cli.output.formatting import write_rows
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import list_certificates, print_each, warn
from swarmlet.util.textfile import decode
lazy from swarmlet.api import pb
lazy from swarmlet.api.defaults import ACME_DIRECTORIES
lazy from swarmlet.api.enum_names import word_of
lazy from swarmlet.api.errors import InvalidArgument
lazy from swarmlet.ca.certificate_files import read_as_pem
lazy from swarmlet.ca.certificate_state import state_of
lazy from swarmlet.client.client import Client
lazy from swarmlet.https.routes.parsing import canonical_host

_HEADERS = {
    "Name": "NAME",
    "Source": "SOURCE",
    "InUse": "IN USE",
    "Status": "STATUS",
    "ID": "ID",
    "State": "STATE",
    "Names": "NAMES",
    "Issuer": "ISSUER",
    "Expires": "EXPIRES",
}

acme_flags = together(
    click.option(
        "--acme-ca-cert", metavar="pem-file", help="Root certificate that the ACME directory is verified with"
    ),
    click.option(
        "--acme-check",
        type=click.Choice(["on", "off"]),
        help="Check that a name reaches the swarm before ordering its certificate (default on)",
    ),
    click.option(
        "--acme-directory",
        metavar="url",
        help='Where certificates of routes are ordered: a URL, "letsencrypt" (default) or '
        '"letsencrypt-staging"',
    ),
    click.option(
        "--acme-email", metavar="string", help="Contact address, for ACME authorities that require one"
    ),
    click.option(
        "--acme-resolver",
        metavar="ip[:port]",
        help="Name server for that check, and for finding zones (default: the leader's own)",
    ),
)
"""Flags of `swarm init` and `swarm update`. An empty value clears a setting."""

acme_secret_flags = together(
    click.option(
        "--acme-dns",
        metavar="provider",
        help='DNS provider for the DNS challenge, such as "cloudflare", or "off"',
    ),
    click.option("--acme-dns-secret", metavar="secret", help="Secret with the credentials of --acme-dns"),
    click.option(
        "--acme-eab-kid", metavar="string", help='Key ID of the ACME external account binding, or "off"'
    ),
    click.option("--acme-eab-secret", metavar="secret", help="Secret with the HMAC key of --acme-eab-kid"),
)
"""Flags of `swarm update` only: a new swarm has no secrets."""


def acme_changes(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of ACMEConfig that the --acme-* flags set. Raises CliError."""
    directory, check, ca_cert = flags["acme_directory"], flags["acme_check"], flags["acme_ca_cert"]
    fields = {
        "email": flags["acme_email"],
        "directory_url": ACME_DIRECTORIES.get(directory, directory),
        "ca_cert": _read_root(ca_cert) if ca_cert else ca_cert,
        "resolver": flags["acme_resolver"],
        "skip_check": None if check is None else check == "off",
    }
    for flag, field, secret in (
        ("acme_dns", "dns_provider", "dns_secret"),
        ("acme_eab_kid", "eab_key_id", "eab_secret"),
    ):
        is_off = flags.get(flag) in ("", "off")
        fields[field] = "" if is_off else flags.get(flag)
        fields[secret] = "" if is_off else flags.get(f"acme_{secret}")
    return {name: value for name, value in fields.items() if value is not None}


@click.group("certificate", cls=Group)
def certificate() -> None:
    """Manage the certificates of routes"""


@certificate.command("ls")
@format_flag
@BoolFlag.option("-q", "--quiet", help="Only display names")
@click.pass_obj
def ls(options: GlobalOptions, template: str | None, quiet: bool) -> None:
    """List certificates"""
    rows = [
        _certificate_row(entry)
        for entry in sorted(list_certificates(options.connect()), key=lambda c: c.spec.name)
    ]
    write_rows(rows, _HEADERS, list(_HEADERS)[:4], template=template or ("{{.Name}}" if quiet else None))


@certificate.command("inspect", usage="[OPTIONS] NAME [NAME...]", completes=names("certificates"))
@template_flag
@click.pass_obj
def inspect_some(options: GlobalOptions, args: tuple[str, ...], template: str | None) -> None:
    """Display detailed information on one or more certificates"""
    cached_certificates = cache(list_certificates)

    def fetch(client: Client, reference: str) -> pb.Certificate:
        name = _canonical(reference)
        for entry in cached_certificates(client):
            if entry.spec.name == name:
                return entry
        raise CliError(f'certificate {reference} not found: see "swarmlet certificate ls"')

    inspect(options, args, fetch, template=template)


@certificate.command("add", usage="[OPTIONS] FILE|- [FILE...]", completes=files)
@click.option("--passphrase-file", metavar="file", help="File with the passphrase of an encrypted key")
@click.pass_obj
def add(options: GlobalOptions, args: tuple[str, ...], passphrase_file: str | None) -> None:
    """Add a certificate of your own, or replace it

    The files have the certificate, its chain and its key, in any order: PEM, DER, PKCS #7 or PKCS #12.
    It serves the routes of all its names, and is known by the first.
    """
    pem = _read_pem(args, cache(partial(_passphrase, passphrase_file)))
    _add(options, pb.AddCertificateRequest(pem=pem))


@certificate.command("sign", usage="NAME")
@click.pass_obj
def sign(options: GlobalOptions, args: tuple[str, ...]) -> None:
    """Have the swarm's root sign and renew the certificate of a name or wildcard

    For names that no public authority can reach. Clients must trust the root that "swarm ca" prints.
    """
    _add(options, pb.AddCertificateRequest(sign_name=_canonical(args[0])))


@certificate.command("renew", usage="NAME [NAME...]", completes=names("certificates"))
@click.pass_obj
def renew(options: GlobalOptions, args: tuple[str, ...]) -> None:
    """Renew certificates now, or try again after a failure

    Returns at once; "certificate ls" shows the result.
    """
    client = options.connect()
    method = client.control.RenewCertificate
    print_each(
        args, lambda name: client.write(method, pb.RenewRouteCertificateRequest(name=_canonical(name)))
    )


@certificate.command("rm", usage="NAME [NAME...]", completes=names("certificates"))
@click.pass_obj
def rm(options: GlobalOptions, args: tuple[str, ...]) -> None:
    """Remove one or more certificates

    Routes that they have served get automatic ones.
    """
    client = options.connect()
    method = client.control.RemoveCertificate
    print_each(args, lambda name: client.write(method, pb.RemoveCertificateRequest(name=_canonical(name))))


def _add(options: GlobalOptions, request: pb.AddCertificateRequest) -> None:
    """Sends the request, and prints its warnings and the certificate's name."""
    client = options.connect()
    response = client.write(client.control.AddCertificate, request)
    warn(response.warnings, "WARNING: ")
    click.echo(response.certificate.spec.name)


def _canonical(name: str) -> str:
    """Normalizes a host name or wildcard as routes do. An invalid name is left for the daemon to judge."""
    host = name.removeprefix("*.")
    try:
        return name.removesuffix(host) + canonical_host(host)
    except InvalidArgument:
        # Users' certificates may have names that routes cannot.
        return name or "."


def _read_pem(paths: Sequence[str], passphrase: Callable[[], bytes]) -> bytes:
    """Reads certificate and key files of any supported format, and joins them as PEM. Raises CliError."""
    try:
        return b"".join(read_as_pem(read_data(path), path, passphrase) for path in paths)
    except ValueError as error:
        raise CliError(str(error)) from None


def _passphrase(path: str | None) -> bytes:
    """Returns the first line of the file, or without a file prompts for the key's passphrase."""
    if path is not None:
        return decode(read_data(path), path).partition("\n")[0].encode()
    if not sys.stdin.isatty():
        raise CliError("the key is encrypted: give its passphrase with --passphrase-file")
    return str(click.prompt("Passphrase of the key", hide_input=True, err=True)).encode()


def _read_root(path: str) -> str:
    """Reads a root certificate as PEM. Raises CliError if the file has a private key."""

    def refuse() -> NoReturn:
        raise CliError(f"{path} has a private key: give a file with only the root certificate")

    pem = _read_pem([path], refuse).decode()
    return refuse() if "PRIVATE KEY" in pem else pem


def _certificate_row(stored_certificate: pb.Certificate) -> dict[str, Any]:
    state = state_of(stored_certificate, datetime.now(UTC))
    return {
        "ID": stored_certificate.id,
        "Name": stored_certificate.spec.name,
        "Source": word_of(pb.CertificateSource, stored_certificate.spec.source),
        "InUse": "no" if stored_certificate.HasField("unused_since") else "yes",
        "Status": str(state),
        "State": state.word,
        "Names": ",".join(stored_certificate.issued.names),
        "Issuer": stored_certificate.issued.issuer,
        "Expires": stored_certificate.issued.not_after.ToJsonString()
        if stored_certificate.HasField("issued")
        else "",
    }
