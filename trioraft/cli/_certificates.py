"""``trioraft certificates``: a private certificate authority (CA) for nodes and clients.

- The CA is ``authority.pem`` and ``authority.key``. Each node and client gets a directory with the
  three files of a `TlsConfig`.
- Every certificate is valid for both server and client authentication, because a node is both. It
  passes `ssl.VERIFY_X509_STRICT`, the default since Python 3.13.
- Renewal keeps the key and the names, so only one file changes and the key never has to be copied.
  A renewed CA keeps its key too, so the certificates it signed stay valid.
- Files are replaced only on request, and never if they contain anything else.

Only this module and `_pem` import ``cryptography``.
"""

from __future__ import annotations

import ipaddress
import os
import re
from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, unquote

import attrs
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from .._discovery import FILES
from .._errors import ConfigError, checked_node
from ..transport import PeerName
from ..wire import check_cluster_id
from ._output import finish
from ._pem import PemFile, check_replaceable, pem_of, read, write

AUTHORITY, AUTHORITY_KEY = "authority.pem", "authority.key"
CERTIFICATE, KEY, AUTHORITIES = FILES

_CLOCK_SKEW: Final = timedelta(hours=1)
"""Certificates are backdated by this much, in case a node's clock is behind."""

_END: Final = "/authority"

_DAYS_MAX: Final = 36500

_CLIENT: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")

_HOST: Final = re.compile(r"(\*\.)?[\w-]+(\.[\w-]+)*\.?", re.ASCII)


def run(options: Namespace) -> int:
    """Create or renew certificates.

    Raises:
        ConfigError: the request is invalid, or a file cannot be used.
    """
    if not 1 <= options.days <= _DAYS_MAX:
        raise ConfigError(f"--days must be from 1 to {_DAYS_MAX}, not {options.days}")
    made = list(_COMMANDS[options.command](options))
    lines = []
    for each in made:
        lines.append(f"{each.certificate}: {each.subject}, valid until {each.expires_at:%Y-%m-%d}")
        if each.key is not None:
            lines.append(f"{each.key}: its private key, readable by its owner only")
    documents = [
        {
            "subject": each.subject,
            "certificate": str(each.certificate),
            "key": None if each.key is None else str(each.key),
            "expires_at": each.expires_at.isoformat(),
        }
        for each in made
    ]
    return finish(options, {"certificates": documents}, lines)


def _init(options: Namespace) -> Iterator[Made]:
    cluster, directory = options.cluster, options.directory
    check_cluster_id(cluster)
    key = ec.generate_private_key(ec.SECP256R1())
    uri = x509.UniformResourceIdentifier(f"trioraft://{quote(cluster, safe='')}{_END}")
    name = _name(f"authority of {cluster}")
    certificate = _make(key, None, name, key.public_key(), [uri], options.days)
    files = {directory / AUTHORITY_KEY: _key_bytes(key), directory / AUTHORITY: pem_of(certificate)}
    yield _write_new(options, f"authority of cluster {cluster!r}", certificate, files)


def _add_node(options: Namespace) -> Iterator[Made]:
    return _issue(options, "node", str(checked_node(options.node)), options.host)


def _add_client(options: Namespace) -> Iterator[Made]:
    if not _CLIENT.fullmatch(options.name):
        raise ConfigError(
            f"--name must be up to 64 letters, digits, '.', '_' and '-', not {options.name!r}"
        )
    return _issue(options, "client", options.name, [])


def _issue(options: Namespace, kind: Any, name: str, hosts: Sequence[str]) -> Iterator[Made]:
    """Create a key and a certificate, and write them together with the CA's certificate.

    Args:
        hosts: additional DNS names and IP addresses.
    """
    authority = Authority(options.directory)
    out: Path = options.out or options.directory / f"{kind}-{name}"
    subject = PeerName(authority.cluster, kind, name)
    key = ec.generate_private_key(ec.SECP256R1())
    names = [x509.UniformResourceIdentifier(subject.uri), *map(_host, hosts)]
    certificate = authority.sign(key.public_key(), _name(f"{kind} {name}"), names, options.days)
    files = {
        out / KEY: _key_bytes(key),
        out / AUTHORITIES: pem_of(authority.certificate),
        out / CERTIFICATE: pem_of(certificate),
    }
    if options.force:
        with suppress(ConfigError):
            if authority.certificate in PemFile(out / AUTHORITIES).certificates:
                del files[out / AUTHORITIES]  # it may list other authorities, too
    yield _write_new(options, str(subject), certificate, files)


def _renew(options: Namespace) -> Iterator[Made]:
    """Renew certificates. Nothing is written until all files have been read and accepted."""
    directory: Path = options.directory
    authority = Authority(directory)
    paths = options.paths or sorted(directory.glob(f"*/{CERTIFICATE}"))
    if not paths and not options.authority:
        raise ConfigError(f"there is no certificate under {directory}: pass its file")
    paths = [path / CERTIFICATE if path.is_dir() else path for path in paths]
    files: dict[str, PemFile] = {}

    def opened(path: Path) -> PemFile:
        # Several paths may lead to one file, and its edits must accumulate.
        real = os.path.realpath(path)
        if real not in files:
            files[real] = PemFile(path, "pass a certificate file")
        return files[real]

    made = list[Made]()
    if options.authority:
        authority.renew_itself(max(options.days, options.authority))
        subject = f"authority of cluster {authority.cluster!r}"
        for path in (directory / AUTHORITY, *sorted(directory.glob(f"*/{AUTHORITIES}")), *paths):
            if authority.update_copies(opened(path)):
                made.append(Made(subject, path, authority.certificate.not_valid_after_utc))
    for path in paths:
        for name, certificate in authority.renew(opened(path), options.days):
            made.append(Made(str(name), path, certificate.not_valid_after_utc))
    for file in files.values():
        file.save()
    return iter(made)


_COMMANDS: Final = {
    "init": _init,
    "add-node": _add_node,
    "add-client": _add_client,
    "renew": _renew,
}


@attrs.frozen
class Made:
    """A certificate that was written."""

    subject: str
    certificate: Path
    expires_at: datetime
    key: Path | None = None
    """None if the key was not changed."""


class Authority:
    """A certificate authority, loaded from its directory."""

    def __init__(self, directory: Path) -> None:
        """
        Raises:
            ConfigError: its files are missing or unreadable.
        """
        self.directory = directory
        certificates = PemFile(directory / AUTHORITY, "run `init` first").certificates
        try:
            key = serialization.load_pem_private_key(read(directory / AUTHORITY_KEY), None)
        except (ValueError, TypeError) as error:
            raise ConfigError(f"{directory / AUTHORITY_KEY} cannot be read: {error}") from error
        own = [each for each in certificates if each.public_key() == key.public_key()]
        if not isinstance(key, ec.EllipticCurvePrivateKey) or not own:
            raise ConfigError(
                f"{directory / AUTHORITY_KEY} is not the key of {directory / AUTHORITY}"
            )
        self._key, self.certificate = key, own[0]

    @property
    def cluster(self) -> str:
        for uri in _uris(self.certificate):
            if uri.startswith("trioraft://") and uri.endswith(_END):
                return unquote(uri.removeprefix("trioraft://").removesuffix(_END))
        raise ConfigError(
            f"{self.directory / AUTHORITY} was not made by this command: it names no cluster"
        )

    def renew(self, file: PemFile, days: int) -> Iterator[tuple[PeerName, x509.Certificate]]:
        """Replace each node or client certificate that this CA signed with one that has the same
        key and names, and a later expiry. The caller saves the file.

        Raises:
            ConfigError: the file has no such certificate.
        """
        signed = list(filter(self._has_signed, dict.fromkeys(file.certificates)))
        if not signed:
            raise ConfigError(
                f"{file.path} was not signed by the authority in {self.directory}: nothing was"
                " changed"
            )
        names = {old: name for old in signed for uri in _uris(old) if (name := PeerName.parse(uri))}
        if not names:
            raise ConfigError(
                f"{file.path} is not a node or client certificate; `renew --authority` renews an"
                " authority"
            )
        for old, name in names.items():
            new = self.sign(old.public_key(), old.subject, _names(old), days)
            file.replace(old, new)
            yield name, new

    def _has_signed(self, certificate: x509.Certificate) -> bool:
        try:
            certificate.verify_directly_issued_by(self.certificate)
        except (InvalidSignature, ValueError, TypeError):
            return False
        return True

    def renew_itself(self, days: int) -> None:
        """Renew the CA's own certificate, in memory, with the same key."""
        old = self.certificate
        self.certificate = _make(self._key, None, old.subject, old.public_key(), _names(old), days)

    def update_copies(self, file: PemFile) -> bool:
        """Replace earlier certificates of this authority in a file; return whether it has any."""
        key = self.certificate.public_key()
        copies = [each for each in file.certificates if each.public_key() == key]
        for old in copies:
            file.replace(old, self.certificate)
        return bool(copies)

    def sign(
        self,
        key: CertificatePublicKeyTypes,
        subject: x509.Name,
        names: Sequence[x509.GeneralName],
        days: int,
    ) -> x509.Certificate:
        end = self.certificate.not_valid_after_utc
        if end <= datetime.now(UTC):
            raise ConfigError(
                f"the authority in {self.directory} has expired: `renew --authority` first"
            )
        return _make(self._key, self.certificate, subject, key, names, days)


def _make(
    signer: ec.EllipticCurvePrivateKey,
    issuer: x509.Certificate | None,
    subject: x509.Name,
    key: CertificatePublicKeyTypes,
    names: Sequence[x509.GeneralName],
    days: int,
) -> x509.Certificate:
    """Build and sign a certificate.

    Args:
        issuer: the CA's certificate, or None to create a self-signed CA.
    """
    is_authority, now = issuer is None, datetime.now(UTC)
    end = now + timedelta(days=days)
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    extensions: list[x509.ExtensionType] = [
        x509.SubjectKeyIdentifier.from_public_key(key),
        x509.SubjectAlternativeName(names),
    ]
    if issuer is not None:
        end = min(end, issuer.not_valid_after_utc)
        own_id = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        extensions += [
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own_id),
            x509.ExtendedKeyUsage(
                [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
            ),
        ]
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject if issuer is None else issuer.subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(end)
        .add_extension(
            x509.BasicConstraints(is_authority, 0 if is_authority else None), critical=True
        )
        .add_extension(usage, critical=True)
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(signer, hashes.SHA256())


def _name(text: str) -> x509.Name:
    # X.509 limits this to 64 characters. The full name is in subjectAltName.
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _host(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(text))
    except ValueError:
        pass
    try:
        name = text.encode("idna").decode()
    except ValueError as error:
        raise ConfigError(f"{text!r} is not a host name: {error}") from error
    if not _HOST.fullmatch(name):
        raise ConfigError(
            f"{text!r} is not a host name: use one --host for each name, without a port"
        )
    return x509.DNSName(name)


def _names(certificate: x509.Certificate) -> list[x509.GeneralName]:
    try:
        return [*certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value]
    except x509.ExtensionNotFound:
        return []


def _uris(certificate: x509.Certificate) -> list[str]:
    names = _names(certificate)
    return [name.value for name in names if isinstance(name, x509.UniformResourceIdentifier)]


def _key_bytes(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


def _write_new(
    options: Namespace, subject: str, certificate: x509.Certificate, files: dict[Path, bytes]
) -> Made:
    """Write new files, the key first and the certificate last: the others are useless without
    it.
    """
    present = [str(path) for path in files if os.path.lexists(path)]
    if present and not options.force:
        raise ConfigError(
            f"{', '.join(present)}: already present, so nothing was changed; --force overwrites"
            " permanently"
        )
    for path, data in files.items():
        check_replaceable(path, data)
    for path, data in files.items():
        write(path, data)
    key, *_, last = files
    return Made(subject, last, certificate.not_valid_after_utc, key)
