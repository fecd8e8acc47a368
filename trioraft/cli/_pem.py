"""Reads and writes the PEM files of ``trioraft certificates``.

Users combine a key, a certificate and its chain in one file, link to files, and change their owner
and permissions. So a renewal replaces only the block of the certificate, and keeps all the rest.
Every file is replaced atomically.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
import tempfile
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from .._errors import ConfigError

_CERTIFICATE: Final = re.compile(
    rb"-----BEGIN (?:X509 )?CERTIFICATE-----(?:(?!-----).)*-----END (?:X509 )?CERTIFICATE-----",
    re.DOTALL,
)
_ONE_BLOCK: Final = re.compile(
    rb"\s*-----BEGIN ([A-Z0-9 ]+)-----(?:(?!-----).)*-----END \1-----\s*", re.DOTALL
)


def pem_of(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.PEM)


def read(path: Path, advice: str = "") -> bytes:
    """Return the contents of a file.

    Raises:
        ConfigError: it cannot be read. The message ends with `advice`.
    """
    try:
        return path.read_bytes()
    except OSError as error:
        text = f"{path} cannot be read: {error.strerror}"
        raise ConfigError(f"{text}: {advice}" if advice else text) from error


class PemFile:
    """A file with one or more certificates, and possibly other content."""

    def __init__(self, path: Path, advice: str = "") -> None:
        """
        Raises:
            ConfigError: it cannot be read, has no certificate, or has a corrupt one.
        """
        self.path: Final = path
        self._data = self._saved = read(path, advice)
        try:
            found = self.certificates
        except (ValueError, x509.InvalidVersion):
            found = []
        if not found:
            raise ConfigError(f"{path} has no certificate in PEM format, or a corrupt one")

    @property
    def certificates(self) -> list[x509.Certificate]:
        return list(map(x509.load_pem_x509_certificate, _CERTIFICATE.findall(self._data)))

    def replace(self, old: x509.Certificate, new: x509.Certificate) -> None:
        """Replace a certificate in memory. All other bytes stay as they are."""

        def replacement(block: re.Match[bytes]) -> bytes:
            if x509.load_pem_x509_certificate(block[0]) != old:
                return block[0]
            line_end = b"\r\n" if b"\r\n" in block[0] else b"\n"
            return pem_of(new).rstrip().replace(b"\n", line_end)

        self._data = _CERTIFICATE.sub(replacement, self._data)

    def save(self) -> None:
        """Write the changes, through symbolic links, and with the same owner and permissions.

        Raises:
            ConfigError: that is not possible. The file is unchanged.
        """
        if self._data != self._saved:
            write(self.path.resolve(), self._data, like_old=True)
            self._saved = self._data


def check_replaceable(path: Path, data: bytes) -> None:
    """Check that `write` would replace at most one key by a key, or one certificate by another.

    Raises:
        ConfigError: the file holds something else, or something else as well.
    """
    if path.is_symlink() or not path.exists():
        return  # a link is replaced itself, and its target is not touched
    old = read(path)
    if old.strip() and (_kind(old) is None or _kind(old) != _kind(data)):
        what = "private key" if _kind(data) == b"KEY" else "certificate"
        raise ConfigError(
            f"{path} holds more than a single {what}, or something else, which would be lost: move"
            " it away, or use another directory; nothing was changed"
        )


def _kind(data: bytes) -> bytes | None:
    """Return the last word of the label of a lone PEM block; None for any other content."""
    block = _ONE_BLOCK.fullmatch(data)
    return None if block is None else block[1].rpartition(b" ")[2]


def write(path: Path, data: bytes, *, like_old: bool = False) -> None:
    """Create or replace a file atomically. A new private key is readable by its owner only.

    Args:
        like_old: keep the owner, permissions and extended attributes of the present file.

    Raises:
        ConfigError: it cannot be written.
    """
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
        new = Path(name)
        try:
            with os.fdopen(descriptor, "wb") as file:
                if like_old:
                    _copy_access(path, new)
                elif b"PRIVATE KEY" not in data:
                    new.chmod(0o644 & ~_umask())
                file.write(data)
                file.flush()
                os.fsync(descriptor)
            new.replace(path)
        except BaseException:
            new.unlink(missing_ok=True)
            raise
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror}") from error


def _copy_access(old: Path, new: Path) -> None:
    before, now = old.stat(), new.stat()
    if (before.st_uid, before.st_gid) != (now.st_uid, now.st_gid):
        try:
            os.chown(new, before.st_uid, before.st_gid)
        except PermissionError:
            if not before.st_mode & stat.S_IROTH:  # the node might be unable to read it
                raise ConfigError(
                    f"{old} would get another owner or group: run this as its owner, or as root"
                ) from None
    shutil.copystat(old, new)


def _umask() -> int:
    mask = os.umask(0o077)
    os.umask(mask)
    return mask
