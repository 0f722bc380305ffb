"""Reads certificates and keys from files in any common format, and returns plain PEM. For the command line.

PEM in any encoding, with any line ends or indentation and with text around it; DER; PKCS #7; PKCS #12.
"""

import base64
import re
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import pkcs7, pkcs12

from swarmlet.util.textfile import decode

type Passphrase = Callable[[], bytes]
"""Called only for a file that needs one."""
type _Part = x509.Certificate | PrivateKeyTypes

_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)(-----END \1-----|(?=-----BEGIN )|\Z)", re.DOTALL)
_OPENSSL_HEADERS = re.compile(r"\s*Proc-Type: *4,ENCRYPTED\s+DEK-Info: *([\w-]+,[0-9A-Fa-f]+)")
_PKCS12 = re.compile(rb"\x30(\x80|\x82..|\x83...)\x02\x01\x03", re.DOTALL)
_UNREADABLE = (ValueError, UnsupportedAlgorithm, x509.InvalidVersion)


class _WrongPassphrase(Exception):
    pass


def read_as_pem(data: bytes, name: str, passphrase: Passphrase) -> bytes:
    """The certificates and keys in a file, the keys unencrypted. Raises ValueError, with the file's name."""
    try:
        text = decode(data, name)
    except ValueError:
        # PEM is ASCII, whatever the comments around it are.
        text = data.decode("latin-1")
    try:
        # Many bundles are BER, which the library reads with a warning that is of no use to their owner.
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            parts = list(_from_pem(text, name, passphrase)) or _from_der(data, passphrase)
    except _WrongPassphrase:
        raise ValueError(f"{name}: the passphrase is wrong, or the file is damaged") from None
    if not parts and "CERTIFICATE REQUEST-----" in text:
        raise ValueError(f"{name} is a request for a certificate: give the file that the authority has sent")
    if not parts:
        raise ValueError(f"{name} has no certificate and no private key in PEM, DER, PKCS #7 or PKCS #12")
    return b"".join(map(_as_pem, parts))


def _from_pem(text: str, name: str, passphrase: Passphrase) -> Iterator[_Part]:
    """Yields the certificates and keys in PEM text. Raises ValueError for a damaged block."""
    for block in _BLOCK.finditer(text):
        label, body, end = block.groups()
        if not label.endswith(("CERTIFICATE", "PRIVATE KEY", "PKCS7")):
            continue
        # Text that was copied from JSON or a variable has escaped line ends.
        body = body.replace("\\r", "").replace("\\n", "\n")
        parts: list[_Part] = []
        if end and (headers := _OPENSSL_HEADERS.match(body)):
            lines = [f"-----BEGIN {label}-----", "Proc-Type: 4,ENCRYPTED", f"DEK-Info: {headers[1]}", ""]
            pem = "\n".join([*lines, *body[headers.end() :].split(), end]).encode()
            parts = [_decrypt_key(serialization.load_pem_private_key, pem, passphrase())]
        elif end:
            der = b""
            with suppress(ValueError):
                der = base64.b64decode("".join(body.split()), validate=True)
            parts = _from_der(der, passphrase)
        if not parts:
            line = text.count("\n", 0, block.start()) + 1
            raise ValueError(f"{name}:{line}: the {label.lower()} is incomplete or damaged")
        yield from parts


def _from_der(data: bytes, passphrase: Passphrase) -> list[_Part]:
    """Parses a DER certificate or key, or a PKCS #7 or PKCS #12 bundle; empty for anything else."""
    if _PKCS12.match(data):
        with suppress(_WrongPassphrase):
            return _from_pkcs12(data, None)
        return _from_pkcs12(data, passphrase())
    with suppress(*_UNREADABLE):
        return [x509.load_der_x509_certificate(data)]
    with suppress(*_UNREADABLE):
        try:
            return [serialization.load_der_private_key(data, None)]
        except TypeError:
            return [_decrypt_key(serialization.load_der_private_key, data, passphrase())]
    with suppress(*_UNREADABLE):
        return list(pkcs7.load_der_pkcs7_certificates(data))
    return []


def _from_pkcs12(data: bytes, passphrase: bytes | None) -> list[_Part]:
    try:
        key, certificate, chain = pkcs12.load_key_and_certificates(data, passphrase)
    except _UNREADABLE:
        raise _WrongPassphrase from None
    return [part for part in (key, certificate, *chain) if part is not None]


def _decrypt_key(load: Callable[[bytes, bytes], PrivateKeyTypes], data: bytes, passphrase: bytes) -> _Part:
    try:
        return load(data, passphrase)
    except (*_UNREADABLE, TypeError):
        raise _WrongPassphrase from None


def _as_pem(part: _Part) -> bytes:
    if isinstance(part, x509.Certificate):
        return part.public_bytes(serialization.Encoding.PEM)
    return part.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
