"""The status and the metrics cover each certificate that a node depends on, and no other."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.manager.nodes import opened
from tests.support.web.kit import ask
from trioraft import TlsConfig
from trioraft.manager import node_report
from trioraft.web._site import Site

pytestmark = pytest.mark.real

PEM = serialization.Encoding.PEM
YEAR = 365 * 24
LONG, OVERDUE = (-1, 10 * YEAR), (-YEAR, 48)


def sign(name: str, issuer: Any, hours: tuple[float, float]) -> Any:
    """Return a key and a certificate that is valid between `hours` from now."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    signer, above = (issuer[0], issuer[1].subject) if issuer else (key, subject)
    begin, end = (datetime.now(UTC) + timedelta(hours=each) for each in hours)
    builder = x509.CertificateBuilder(
        above, subject, key.public_key(), x509.random_serial_number(), begin, end
    )
    for extension in (
        x509.BasicConstraints(name != "node", None),
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()),
        x509.SubjectAlternativeName([x509.UniformResourceIdentifier("trioraft://test/node/1")]),
    ):
        builder = builder.add_extension(extension, critical=False)
    return key, builder.sign(signer, hashes.SHA256())


def write_chain(
    directory: Path, own: Any = LONG, middle: Any = LONG, root: Any = LONG
) -> TlsConfig:
    """Write a chain, and trust an unused authority of the same name that is about to expire."""
    authority = sign("root", None, root)
    intermediate = sign("intermediate", authority, middle)
    key, certificate = sign("node", intermediate, own)
    tls = TlsConfig(directory / "node.pem", directory / "node.key", directory / "ca.pem")
    tls.certificate.write_bytes(certificate.public_bytes(PEM) + intermediate[1].public_bytes(PEM))
    form = serialization.PrivateFormat.PKCS8
    tls.key.write_bytes(key.private_bytes(PEM, form, serialization.NoEncryption()))
    old = sign("root", None, OVERDUE)
    tls.authorities.write_bytes(old[1].public_bytes(PEM) + authority[1].public_bytes(PEM))
    return tls


@pytest.mark.parametrize(
    "dates, named",
    [
        ({}, None),
        ({"own": (0, 24)}, None),
        ({"own": (0, 1)}, None),
        ({"own": (-16.5, 7.5)}, None),  # renewal at two thirds of the lifetime is under way
        ({"own": (-19, 5)}, "node 1 of cluster 'test' in {}/node.pem"),
        ({"middle": OVERDUE}, "intermediate in {}/node.pem"),
        ({"root": OVERDUE}, "root in {}/ca.pem"),
    ],
)
async def test_only_an_overdue_certificate_of_the_chain_is_a_problem(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, dates: Any, named: str | None
) -> None:
    async with opened(write_chain(tmp_path, **dates)) as manager:
        report = node_report(manager)
        assert report["is_well"] == (named is None)
        await manager.reload_certificates()
        assert ("expires within" in caplog.text) == (named is not None)
        if named is not None:
            [problem] = report["problems"]
            assert named.format(tmp_path) in problem["text"]
            write_chain(tmp_path)
            await manager.reload_certificates()
            assert node_report(manager)["is_well"]


async def test_expiry_is_a_metric(tmp_path: Path) -> None:
    tls = write_chain(tmp_path, own=(0, 24))
    async with opened(tls) as manager:
        lines = ask(Site(manager), "/metrics").body.decode().splitlines()
    expiry, warning = (
        [
            float(line.split()[-1])
            for line in lines
            if line.startswith(f"trioraft_certificate_{key}")
        ]
        for key in ("expiry", "warning")
    )
    own = x509.load_pem_x509_certificates(tls.certificate.read_bytes())[0]
    assert expiry[0] == own.not_valid_after_utc.timestamp()
    assert [(end - begin) / 3600 for begin, end in zip(warning, expiry, strict=True)] == [
        6,
        720,
        720,
    ]
