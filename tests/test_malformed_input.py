"""Malformed input gets the documented error of the parser that reads it."""

import ssl

import pytest

from tests.support.certificates import Mint
from tests.support.exchange.kit import Account, Group, encode
from tests.support.serve.kit import MINIMAL
from trioraft import ConfigError, ResultError, SnapshotError, WireError, _discovery
from trioraft.cli import _client, _pem, _s3
from trioraft.cli._dev import _plan
from trioraft.core import Entry, EntryKind
from trioraft.manager import DirectoryCopy
from trioraft.manager.courier._receiving import _read_messages
from trioraft.objects import Lock
from trioraft.replicated import check_call, open_answer
from trioraft.replicated.exchange import ReturnAddress
from trioraft.serve import load_config
from trioraft.sessions import SessionTable
from trioraft.transport import parse_address
from trioraft.wire import encode_value


@pytest.mark.parametrize("argument", [[3, [4, "Order", [{}]]], [3, []], [3, [4]]])
def test_a_message_with_a_malformed_error_handler_is_not_proposed(argument):
    """Scheduling the handler computes its size, which would stop all replicas."""
    handler = encode_value(["note", [argument, "x" * 2000], {}])
    reject_handler(handler)
    reject_handler(ReturnAddress(2, handler).encode())


CALL = encode_value(["add", [1], {}])


def reject(message, key):
    with pytest.raises(WireError, match="a message is malformed"):
        _read_messages([[1, 1, encode_value(message)]], key)


def reject_handler(handler):
    reject(["failed", "add", handler, "Error", "text"], "l#1")
    reject(["call", CALL, handler], "u#1")


@pytest.mark.parametrize("address", [("a\0b", CALL), (1.5, CALL), (2, b"\x01"), (2, CALL, None)])
def test_a_message_with_a_malformed_return_address_is_not_proposed(address):
    """After a retry to that name, closing the channel to "a" would stop all replicas."""
    reject_handler(ReturnAddress(*address).encode())


@pytest.mark.parametrize(
    ("message", "right", "wrong"),
    [
        (["call", CALL, ReturnAddress("a", CALL).encode()], "u:a", "l#1"),
        (["failed", "add", None, "Error", "text"], "l#1", "u#1"),
        (["decide", 7, True], "l#1", ""),
    ],
)
def test_a_message_in_the_wrong_kind_of_channel_is_not_proposed(message, right, wrong):
    assert _read_messages([[1, 1, encode_value(message)]], right) == [([1, 1], message)]
    reject(message, wrong)


@pytest.mark.parametrize("keys", [None, True, {1: 2}])
def test_the_keys_of_waiters_must_be_a_list(keys):
    group = Group(1, Lock)
    call = group.pack("_trioraft_answer", "name", [1])
    call.arguments["keys"] = keys
    with pytest.raises(ConfigError, match="must be a list"):
        check_call(group.machine, encode(call))


@pytest.mark.parametrize(
    "result",
    [[0, [2, 1]], [1, "ValueError", [0], 5], [5, [6, "set", {}], 1]],
)
def test_a_malformed_result_is_not_mistaken_for_an_error_of_the_method(result):
    with pytest.raises(ResultError, match="was executed"):
        open_answer(encode_value(result), (ValueError,), "add", 1, Account.add.body)


@pytest.mark.parametrize("value", [[2, 1], [6, "set", {}]])
def test_a_malformed_attribute_in_a_snapshot(value):
    name, form, _ = next(each for each in Account().save() if each[0] == "balance")
    with pytest.raises(WireError, match="malformed"):
        Account().load(iter([[name, form, [value]]]))


def test_unknown_state_of_the_exchange_in_a_snapshot():
    group = Group(1, Account)
    group.call("pay", 2, 1)
    header, first, *rest = group.machine.snapshot()
    with pytest.raises(WireError, match="unknown state of the library"):
        Account().restore(iter([header, ["other.name", *first[1:]], *rest]))


def test_a_malformed_result_in_a_session_table():
    with pytest.raises(SnapshotError, match="table of sessions"):
        SessionTable(()).restored(iter([1, [5, 0, {1: {"a": 1}}, False]]))


@pytest.mark.parametrize("payload", [b"", b"\0", b"\1", b"\6"])
def test_a_malformed_entry_in_a_copy_of_the_group_directory(payload):
    with pytest.raises(WireError, match="malformed"):
        DirectoryCopy(b"", [Entry(1, 1, EntryKind.SESSION, payload, 0)])


@pytest.mark.parametrize(
    "line", ['http_pages = "2=http://[::1:8002/"', "quota = 0x" + "f" * 5000], ids=["url", "number"]
)
def test_a_malformed_setting_is_reported_with_its_place(line, tmp_path):
    (path := tmp_path / "node.toml").write_text(MINIMAL + line)
    with pytest.raises(ConfigError, match=r"node\.toml:5"):
        load_config(path, environ={})


@pytest.mark.parametrize("text", ["no\0de:1", "quic://no\0de:1", "[fe80::1%\0]:1"])
def test_an_address_with_a_nul_character(text):
    with pytest.raises(ConfigError, match="NUL"):
        parse_address(text)


def test_an_s3_endpoint_with_an_unclosed_bracket():
    with pytest.raises(ConfigError, match="must be like"):
        _s3.find_endpoint({"AWS_ENDPOINT_URL": "http://[::1:9000"})


def test_a_group_id_with_too_many_digits():
    with pytest.raises(ConfigError):
        _client.check_target(_client.id_or_name("9" * 5000))


def test_deeply_nested_files_of_the_development_cluster(tmp_path):
    assert _discovery._parse(b"[" * 60_000) is None
    (tmp_path / _plan._MANIFEST).write_bytes(b"[" * 60_000)
    with pytest.raises(ConfigError, match="is corrupt"):
        _plan._identity(tmp_path, None)


def test_a_certificate_with_an_unknown_version(tmp_path):
    good = ssl.PEM_cert_to_DER_cert(Mint(tmp_path).certificate.decode())
    bad = good.replace(b"\xa0\x03\x02\x01\x02", b"\xa0\x03\x02\x01\x05", 1)
    (path := tmp_path / "certificate.pem").write_text(ssl.DER_cert_to_PEM_cert(bad))
    with pytest.raises(ConfigError, match="a corrupt one"):
        _pem.PemFile(path)
