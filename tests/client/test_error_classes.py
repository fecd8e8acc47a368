"""Internal error classes, and the names and texts under which other releases know them."""

from __future__ import annotations

from decimal import Decimal
from typing import Any

import pytest
import trio

import trioraft
from tests.support.client.kit import connect
from tests.support.manager.cluster import running_cluster
from tests.support.replicated.kit import OneLog
from trioraft import ConfigError, MessageFailure, RaftError, TransportError, VersionError, WireError
from trioraft._errors import (
    INTERNAL_ERRORS,
    FeatureLevelError,
    LostResultError,
    NotReplicatedError,
    RejectedError,
    ResultError,
    UnknownMethodError,
    UnsupportedTypeError,
)
from trioraft.client import connect_node
from trioraft.objects import Map
from trioraft.replicated import calls_of, encode_library_error, pack, with_advice
from trioraft.wire import FRAME_HEADER_SIZE, Failure, decode_call, decode_value, encode_call

NO_METHOD = "node 2 knows no method 'wait': is its version older than that of the caller?"


def received(error: RaftError) -> Any:
    failure = decode_call(encode_call(Failure(1, error))[FRAME_HEADER_SIZE:])
    assert isinstance(failure, Failure)
    return failure.error


def check_releases_recognize(error: RaftError, base: type[RaftError], words: str) -> None:
    """A release takes the first class name that it knows, and then searches the text."""
    names, text, _ = decode_value(encode_call(Failure(1, error))[FRAME_HEADER_SIZE + 9 :])
    assert next(name for name in names if hasattr(trioraft, name)) == base.__name__
    assert words in text


# As 39edcf2 and d51722c2 send them. b8069af has no client protocol.
@pytest.mark.parametrize(
    ("sent", "kind"),
    [
        (ConfigError(NO_METHOD), UnknownMethodError),
        (
            ConfigError(
                "group 7 has a Foo, which is no replicated object: only members of the group can"
                " use it"
            ),
            NotReplicatedError,
        ),
        (
            ConfigError(
                "clients cannot call group 7: its state machine, Foo, is not a Replicated subclass"
            ),
            NotReplicatedError,
        ),
        (
            VersionError(
                "Map.put_many() needs feature level 3, and group 7 is at level 2, because"
            ),
            FeatureLevelError,
        ),
        (TransportError("busy", 2, "b:1: refused by the other side: no"), RejectedError),
        (TransportError("busy", 2, "b:1: rejected by the other side: no"), RejectedError),
        (TransportError("wrong-node", 2, "b:1: rejected by this client: no"), RejectedError),
        (TransportError("wrong-store", 2, "rejected by this node: no"), RejectedError),
        (ConfigError(f"there is no group {NO_METHOD!r}"), ConfigError),
        (VersionError("Map.put_many() is not known to the contacted node"), VersionError),
        (
            ResultError("the command was applied, once, and its answer was lost on the way: no"),
            LostResultError,
        ),
        (ResultError("take() was executed, but its result is malformed"), ResultError),
        (WireError(NO_METHOD), WireError),
    ],
)
def test_the_text_of_a_release_selects_the_class(sent: RaftError, kind: type[RaftError]) -> None:
    error = received(sent)
    assert (type(error), str(error)) == (kind, str(sent))
    assert vars(error).items() >= vars(sent).items()


def test_the_unknown_method_is_named_with_or_without_the_released_text() -> None:
    assert received(ConfigError(NO_METHOD)).method == "wait"
    error = received(UnknownMethodError("other words", "join"))
    assert (type(error), error.method) == (UnknownMethodError, "join")


async def test_a_node_sends_what_releases_recognize() -> None:
    with trio.fail_after(60):
        async with (
            running_cluster() as cluster,
            connect_node("node-1:1", cluster_id="sim", network=cluster.network) as connection,
        ):
            with pytest.raises(UnknownMethodError) as unknown:
                await connection.call("later")
            with pytest.raises(NotReplicatedError) as plain:
                await connection.call("object", 1)
    assert unknown.value.method == "later"
    check_releases_recognize(unknown.value, ConfigError, "knows no method 'later'")
    check_releases_recognize(plain.value, ConfigError, "is not a Replicated subclass")


async def test_a_missing_feature_level_has_its_own_class() -> None:
    OneLog(users := Map[int]())
    calls_of(users).state.level = 2
    with trio.fail_after(60), pytest.raises(FeatureLevelError) as caught:
        await users.put_many({"a": 1})
    check_releases_recognize(caught.value, VersionError, "feature level")


async def test_a_client_tells_a_rejection_from_an_absent_node() -> None:
    with trio.fail_after(120):
        async with running_cluster() as cluster:
            await cluster.crash(1)
            with pytest.raises(RejectedError) as rejected:
                async with connect(cluster, cluster_id="other"):
                    pass
            with pytest.raises(TransportError) as absent:
                async with connect(cluster, 1):
                    pass
    assert (rejected.value.kind, absent.value.kind) == ("away", "away")
    assert type(absent.value) is TransportError
    check_releases_recognize(rejected.value, TransportError, "rejected by")


@pytest.mark.parametrize(
    ("value", "is_of_type"),
    [([Decimal(1)], True), ({(1, 2): 3}, True), ([2**64], False), ([[[1]]], False)],
)
def test_an_annotation_is_advised_only_for_a_type(value: Any, is_of_type: bool) -> None:
    with pytest.raises(WireError) as caught:
        pack(value, "the value", 2)
    assert isinstance(caught.value, UnsupportedTypeError) == is_of_type
    assert ("annotate it" in str(with_advice(caught.value, "annotate it"))) == is_of_type


@pytest.mark.parametrize("kind", INTERNAL_ERRORS)
def test_only_public_class_names_are_stored(kind: Any) -> None:
    assert not hasattr(trioraft, kind.__name__)
    error, public = (each.__new__(each, "no") for each in (kind, kind.__base__))
    assert MessageFailure.of(error) == (kind.__base__.__name__, "no")
    assert encode_library_error(error) == encode_library_error(public)
