"""``trioraft certificates``: its output is accepted, and it overwrites only on request."""

from __future__ import annotations

import builtins
import re
import ssl
import stat
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from tests.support import progress
from tests.support.cli.kit import run
from trioraft import TlsConfig
from trioraft.transport import Credentials, PeerName

pytestmark = pytest.mark.real

FILES = "authorities.pem", "certificate.pem", "key.pem"


@pytest.fixture
def authority(tmp_path: Path) -> Path:
    made = tmp_path / "authority"
    assert run("certificates", "init", made, "--cluster", "my cluster/1").code == 0
    return made


def tls_in(directory: Path) -> TlsConfig:
    return TlsConfig(
        directory / "certificate.pem", directory / "key.pem", directory / "authorities.pem"
    )


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def shake_hands(one: TlsConfig, other: TlsConfig) -> None:
    """Handshake in both directions, with the strict checks that Python 3.13 enables by default."""

    def context(tls: TlsConfig, protocol: int) -> ssl.SSLContext:
        made = ssl.SSLContext(protocol)
        made.check_hostname = False
        made.verify_mode = ssl.CERT_REQUIRED
        made.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
        made.load_cert_chain(tls.certificate, tls.key)
        made.load_verify_locations(tls.authorities)
        return made

    for dialling, accepting in ((one, other), (other, one)):
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = context(dialling, ssl.PROTOCOL_TLS_CLIENT).wrap_bio(back, there)
        server = context(accepting, ssl.PROTOCOL_TLS_SERVER).wrap_bio(there, back, server_side=True)
        for side in (client, server, client, server):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                pass
        assert server.getpeercert()


@pytest.mark.processes
def test_generated_certificates_pass_strict_verification(authority: Path) -> None:
    ran = run("certificates", "add-node", authority, "--node", "1", "--host", "10.0.0.1")
    assert ran.code == 0
    assert f"{authority}/node-1/certificate.pem: node 1 of cluster 'my cluster/1'" in ran.out
    assert run("certificates", "add-client", authority, "--name", "ops").code == 0
    node, client = tls_in(authority / "node-1"), tls_in(authority / "client-ops")
    assert Credentials(node).name == PeerName("my cluster/1", "node", "1")
    assert Credentials(client).name == PeerName("my cluster/1", "client", "ops")
    shake_hands(node, client)
    for python in ("python3.13", "python3.14", "python3.15"):
        _check_with(python, node)


def _check_with(python: str, tls: TlsConfig) -> None:
    """Handshake with the defaults of a newer Python, if it is installed."""
    program = """if True:
        import ssl, sys
        certificate, key, authorities = sys.argv[1:]
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = ssl.create_default_context(cafile=authorities)
        assert client.verify_flags & ssl.VERIFY_X509_STRICT
        server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authorities)
        server.verify_mode = ssl.CERT_REQUIRED
        for each in (client, server):
            each.load_cert_chain(certificate, key)
        sides = [
            client.wrap_bio(back, there, server_hostname="10.0.0.1"),
            server.wrap_bio(there, back, server_side=True),
        ]
        for side in sides * 2:
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                pass
        assert sides[1].getpeercert()
        print("accepted")
    """
    command = [python, "-c", program, str(tls.certificate), str(tls.key), str(tls.authorities)]
    try:
        ran = progress.run(command, capture_output=True, text=True)
    except FileNotFoundError:
        return
    if "not found" in ran.stderr or "not installed" in ran.stderr:
        return  # a pyenv shim
    assert ran.stdout == "accepted\n", ran.stderr


@pytest.mark.processes
def test_the_documented_commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manual = Path(__file__).parents[2] / "docs" / "deployment.md"
    monkeypatch.chdir(tmp_path)
    commands = re.findall("^(trioraft|cat) (.+)$", manual.read_text(), re.MULTILINE)
    assert len(commands) == 12
    for program, arguments in commands:
        if program == "cat":
            progress.run(f"cat {arguments}", shell=True, check=True)
        else:
            ran = run(*arguments.split())
            assert ran.code == 0, ran.err
    for node in (1, 2, 3):
        made = Credentials(tls_in(tmp_path / f"authority/node-{node}"))
        assert made.name == PeerName("shop", "node", str(node))
    # During a CA rotation, nodes with old and new certificates accept each other.
    old, new = tls_in(tmp_path / "authority/node-1"), tls_in(tmp_path / "new/node-2")
    with pytest.raises(ssl.SSLError):
        shake_hands(old, new)
    for tls in (old, new):
        tls.authorities.write_bytes((tmp_path / "both.pem").read_bytes())
    shake_hands(old, new)


def test_keys_are_for_their_owner_only(authority: Path) -> None:
    assert run("certificates", "add-node", authority, "--node", "1").code == 0
    modes = {
        path.name: stat.S_IMODE(path.stat().st_mode)
        for path in authority.rglob("*")
        if path.is_file()
    }
    assert modes["authority.key"] == modes["key.pem"] == 0o600
    assert sorted(modes) == sorted(["authority.key", "authority.pem", *FILES])


def test_nothing_is_overwritten_without_force(authority: Path) -> None:
    assert run("certificates", "add-node", authority, "--node", "1").code == 0
    before = contents(authority)
    for again in (
        ("init", authority, "--cluster", "other"),
        ("add-node", authority, "--node", "1"),
        ("add-node", authority, "--node", "2", "--out", authority / "node-1"),
    ):
        ran = run("certificates", *again)
        assert ran.code == 2
        assert "already present, so nothing was changed; --force overwrites" in ran.err
        assert contents(authority) == before
    (authority / "node-1" / "certificate.pem").unlink()
    assert run("certificates", "add-node", authority, "--node", "1").code == 2
    assert run("certificates", "add-node", authority, "--node", "1", "--force").code == 0
    after = contents(authority)
    assert after.keys() == before.keys()
    assert after[authority / "node-1" / "key.pem"] != before[authority / "node-1" / "key.pem"]
    Credentials(tls_in(authority / "node-1"))


def test_renewing_keeps_the_key(authority: Path, tmp_path: Path) -> None:
    assert run("certificates", "add-node", authority, "--node", "1", "--days", "9").code == 0
    out = tmp_path / "elsewhere"
    assert run("certificates", "add-node", authority, "--node", "2", "--out", out).code == 0
    before = contents(tmp_path)
    ran = run("certificates", "renew", authority, "--days", "50", "--json")
    assert ran.code == 0
    certificate = authority / "node-1" / "certificate.pem"
    [made] = ran.document["certificates"]
    assert made["certificate"] == str(certificate)
    assert made["key"] is None
    assert made["subject"] == "node 1 of cluster 'my cluster/1'"
    left = datetime.fromisoformat(made["expires_at"]) - datetime.now(UTC)
    assert timedelta(days=49) < left < timedelta(days=51)
    after = contents(tmp_path)
    assert {path for path in after if after[path] != before[path]} == {certificate}
    Credentials(tls_in(authority / "node-1"))

    assert run("certificates", "renew", authority, out).code == 0
    shake_hands(tls_in(out), tls_in(authority / "node-1"))


def test_a_renewed_authority_accepts_its_earlier_certificates(
    authority: Path, tmp_path: Path
) -> None:
    """Nodes can therefore switch to the new file one at a time."""
    old = tmp_path / "old"
    assert run("certificates", "add-node", authority, "--node", "1").code == 0
    assert run("certificates", "add-node", authority, "--node", "2", "--out", old).code == 0
    ran = run("certificates", "renew", authority, "--authority", "--json")
    assert [Path(made["certificate"]).name for made in ran.document["certificates"]] == [
        "authority.pem",
        "authorities.pem",
        "certificate.pem",
    ]
    shake_hands(tls_in(authority / "node-1"), tls_in(old))


def test_renewing_an_authority_keeps_the_others(authority: Path, tmp_path: Path) -> None:
    """During a CA rotation, a node trusts two authorities."""
    other = tmp_path / "other"
    assert run("certificates", "init", other, "--cluster", "my cluster/1").code == 0
    assert run("certificates", "add-node", authority, "--node", "1").code == 0
    assert run("certificates", "add-node", other, "--node", "2").code == 0
    known = authority / "node-1" / "authorities.pem"
    before = (other / "authority.pem").read_bytes() + known.read_bytes()
    known.write_bytes(before)
    assert run("certificates", "renew", authority, "--authority").code == 0
    assert known.read_bytes() != before
    (other / "node-2" / "authorities.pem").write_bytes(known.read_bytes())
    shake_hands(tls_in(authority / "node-1"), tls_in(other / "node-2"))


def test_a_certificate_expires_no_later_than_its_authority(tmp_path: Path) -> None:
    made = run("certificates", "init", tmp_path, "--cluster", "a", "--days", "5", "--json").document
    node = run("certificates", "add-node", tmp_path, "--node", "1", "--json").document
    assert node["certificates"][0]["expires_at"] == made["certificates"][0]["expires_at"]


@pytest.mark.parametrize(
    "arguments, text",
    [
        (("add-node", "{empty}", "--node", "1"), "run `init` first"),
        (("add-node", "{authority}", "--node", "0"), "node id"),
        (("add-node", "{authority}", "--node", "1", "--days", "0"), "--days must be from 1"),
        (("add-node", "{authority}", "--node", "1", "--host", "a..b"), "is not a host name"),
        (
            ("add-node", "{authority}", "--node", "1", "--out", "{authority}/authority.pem/x"),
            "key.pem cannot be written: Not a directory",
        ),
        (("add-client", "{authority}", "--name", "../x"), "--name must be up to 64 letters"),
        (("init", "{empty}", "--cluster", ""), "a cluster id is printable text"),
        (("renew", "{authority}"), "there is no certificate under"),
        (("renew", "{authority}", "{empty}/none.pem"), "cannot be read"),
        (("renew", "{authority}", "{other}/authority.pem"), "was not signed by the authority in"),
        (("renew", "{authority}", "{authority}/authority.key"), "has no certificate in PEM"),
        (
            ("renew", "{authority}", "{authority}/authority.pem"),
            "is not a node or client certificate",
        ),
    ],
)
def test_a_failed_command_changes_nothing(
    authority: Path, tmp_path: Path, arguments: tuple[str, ...], text: str
) -> None:
    other = tmp_path / "other"
    assert run("certificates", "init", other, "--cluster", "b").code == 0
    before = contents(tmp_path)
    places = {"authority": authority, "empty": tmp_path / "empty", "other": other}
    ran = run("certificates", *(each.format(**places) for each in arguments))
    assert (ran.code, ran.out) == (2, "")
    assert text in ran.err
    assert contents(tmp_path) == before


def test_a_key_of_another_authority_is_rejected(authority: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    assert run("certificates", "init", other, "--cluster", "b").code == 0
    (authority / "authority.key").write_bytes((other / "authority.key").read_bytes())
    ran = run("certificates", "add-node", authority, "--node", "1")
    assert ran.code == 2
    assert "authority.key is not the key of" in ran.err


def test_the_error_names_the_missing_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "trioraft.cli._certificates", raising=False)
    monkeypatch.delattr("trioraft.cli._certificates", raising=False)
    real = builtins.__import__

    def without(name: str, *rest: Any, **more: Any) -> Any:
        if name.startswith("cryptography"):
            raise ModuleNotFoundError(name)
        return real(name, *rest, **more)

    monkeypatch.setattr(builtins, "__import__", without)
    ran = run("certificates", "init", tmp_path, "--cluster", "a")
    assert ran.code == 2
    assert "pip install 'trioraft[certificates]'" in ran.err
    assert list(tmp_path.iterdir()) == []
