"""Valid and invalid certificates for tests."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from trioraft import TlsConfig

SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


def _named(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


class Mint:
    """A certificate authority that signs anything."""

    def __init__(self, directory: Path, name: str = "authority", *, days: float = 100) -> None:
        self.directory, self._name = directory, _named(name)
        self._key = ec.generate_private_key(ec.SECP256R1())
        self.certificate = self._sign(
            self._key, self._name, -1, days, x509.BasicConstraints(ca=True, path_length=None)
        )

    def _sign(
        self,
        key: ec.EllipticCurvePrivateKey,
        name: x509.Name,
        begin: float,
        end: float,
        *extensions: x509.ExtensionType,
    ) -> bytes:
        now = datetime.now(UTC)
        builder = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now + timedelta(days=begin))
            .not_valid_after(now + timedelta(days=end))
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        made = builder.sign(self._key, hashes.SHA256())
        return made.public_bytes(serialization.Encoding.PEM)

    def make(
        self,
        node: int | str = 1,
        *,
        cluster: str = "test",
        uris: Sequence[str] | None = None,
        begin: float = -1,
        end: float = 90,
        uses: Sequence[x509.ObjectIdentifier] = (SERVER, CLIENT),
        authorities: Sequence[Mint] = (),
        into: TlsConfig | None = None,
        key: Any = None,
    ) -> TlsConfig:
        """Write a key, a certificate and the CA bundle, and return a configuration that uses them.

        Args:
            node: a node id, or the name of a client.
            begin: the start of validity, in days from now.
            into: overwrite these files.
            key: a private key to use instead of the default kind.
        """
        kind = "node" if isinstance(node, int) else "client"
        uris = [f"trioraft://{cluster}/{kind}/{node}"] if uris is None else uris
        key = key or ec.generate_private_key(ec.SECP256R1())
        certificate = self._sign(
            key,
            _named(f"{kind} {node}"),
            begin,
            end,
            x509.SubjectAlternativeName(
                [x509.DNSName("localhost"), *map(x509.UniformResourceIdentifier, uris)]
            ),
            x509.ExtendedKeyUsage(uses),
        )
        if into is None:
            place = Path(mkdtemp(dir=self.directory))
            into = TlsConfig(
                place / "certificate.pem", place / "key.pem", place / "authorities.pem"
            )
        into.key.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
        )
        into.certificate.write_bytes(certificate)
        into.authorities.write_bytes(b"".join(mint.certificate for mint in (authorities or [self])))
        return into
