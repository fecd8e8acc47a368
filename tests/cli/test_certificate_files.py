"""``trioraft certificates`` keeps whatever else a file holds."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest
from cryptography import x509

from tests.support.cli.kit import run
from trioraft import TlsConfig
from trioraft.transport import Credentials

pytestmark = pytest.mark.real


@pytest.fixture
def ca(tmp_path: Path) -> Path:
    made = tmp_path / "ca"
    assert run("certificates", "init", made, "--cluster", "c", "--days", "400").code == 0
    assert run("certificates", "add-node", made, "--node", "1", "--days", "9").code == 0
    return made


def parts(ca: Path) -> dict[str, bytes]:
    names = {"c": "certificate.pem", "k": "key.pem", "a": "authorities.pem"}
    return {letter: (ca / "node-1" / name).read_bytes() for letter, name in names.items()}


@pytest.mark.parametrize("line_end", [b"\n", b"\r\n"])
@pytest.mark.parametrize("order", ["ck", "kc", "ca", "#c#ak#", "akc"])
def test_only_the_certificate_changes(order: str, line_end: bytes, ca: Path) -> None:
    blocks = parts(ca) | {"#": b"# Latin-1: \xe9\n"}
    file = ca.parent / "node.pem"
    old = b"".join(blocks[letter] for letter in order).replace(b"\n", line_end)
    file.write_bytes(old)
    assert run("certificates", "renew", ca, file).code == 0
    before, after = old.split(blocks["c"].replace(b"\n", line_end))
    new = file.read_bytes()
    assert new.startswith(before)
    assert new.endswith(after)
    [renewed] = x509.load_pem_x509_certificates(new[len(before) : len(new) - len(after)])
    first = x509.load_pem_x509_certificate(blocks["c"])
    assert renewed.not_valid_after_utc > first.not_valid_after_utc
    assert renewed.public_key() == first.public_key()


def test_one_file_behind_three_links_keeps_its_key_owner_and_mode(ca: Path) -> None:
    blocks, file = parts(ca), ca.parent / "all.pem"
    file.write_bytes(b"".join(blocks.values()))
    file.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(file, 1234, 1234)
    owner = file.stat().st_uid, file.stat().st_gid
    links = [ca / "node-1" / f"{name}.pem" for name in ("certificate", "key", "authorities")]
    for link in links:
        link.unlink()
        link.symlink_to(file)
    assert run("certificates", "renew", ca, "--authority").code == 0
    assert all(link.is_symlink() for link in links)
    assert (file.stat().st_uid, file.stat().st_gid) == owner
    assert stat.S_IMODE(file.stat().st_mode) == 0o640
    assert [block in file.read_bytes() for block in blocks.values()] == [False, True, False]
    assert (ca / "authority.pem").read_bytes() in file.read_bytes()
    Credentials(TlsConfig(*links))


def test_nothing_is_renewed_if_one_file_is_rejected(ca: Path) -> None:
    before = parts(ca)
    assert run("certificates", "renew", ca, ca / "node-1", ca / "typo", "--authority").code == 2
    assert parts(ca) == before


@pytest.mark.parametrize("name", ["certificate.pem", "key.pem"])
def test_force_does_not_replace_a_combined_file(name: str, ca: Path) -> None:
    (ca / "node-1" / name).write_bytes(b"".join(parts(ca).values()))
    before = parts(ca)
    ran = run("certificates", "add-node", ca, "--node", "1", "--force")
    assert (ran.code, "would be lost" in ran.err, parts(ca)) == (2, True, before)


def test_force_keeps_other_authorities(ca: Path) -> None:
    assert run("certificates", "init", ca.parent / "new", "--cluster", "c").code == 0
    both = (ca.parent / "new" / "authority.pem").read_bytes() + parts(ca)["a"]
    (ca / "node-1" / "authorities.pem").write_bytes(both)
    assert run("certificates", "add-node", ca, "--node", "1", "--force").code == 0
    assert parts(ca)["a"] == both


@pytest.mark.parametrize("host", ["a.example,b.example", "a.example:443", "https://a.example", ""])
def test_host_must_be_a_single_host_name(host: str, ca: Path) -> None:
    ran = run("certificates", "add-node", ca, "--node", "2", "--host", host)
    assert (ran.code, "is not a host name" in ran.err) == (2, True)
