"""The handshake that opens every connection.

The dialling side (`introduce`, `greet`) sends a `Hello` with its identity and the node it expects.
The accepting side (`check_peer_hello`, `check_client_hello`, `answer`) returns a `Welcome` with its
own identity or the reason for a rejection. Nothing else is read before that, and a handshake frame
is limited to `HELLO_BYTES_MAX`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial

import trio

from .._errors import RejectedError, TransportError, WireError
from .._types import NodeId
from ..wire import (
    HELLO_BYTES_MAX,
    NO_STORE,
    FrameReader,
    Hello,
    ProtocolVersionError,
    Welcome,
    decode_welcome,
    encode_frame,
    encode_hello,
    encode_welcome,
)
from ._contract import UNDECIDED, DialObserver, Identity, Receiver
from ._tls import PeerName, distrust

_TEXT_MAX = 300

_RECHECK_SECONDS = 0.02
"""The pause before an undecided receiver is asked again."""


def printable(text: str) -> str:
    """Make text from a peer safe to log: truncate it and replace control characters."""
    return "".join(letter if letter.isprintable() else "?" for letter in text[:_TEXT_MAX])


CONTROL, APPEND, SNAPSHOT = "control", "append", "snapshot"
_KIND = re.compile("[a-z][a-z-]{0,31}")


async def receive_greeting(stream: trio.abc.ReceiveStream, begun: bytes = b"") -> bytes:
    """Read the first frame of a connection and return its body.

    Args:
        begun: bytes already read from the stream.

    Raises:
        WireError: the frame is invalid or too large for a handshake.
        TransportError: ``closed``: the connection ended before the frame was complete.
    """
    reader = FrameReader(HELLO_BYTES_MAX)
    reader.feed(begun)
    while (body := reader.next_frame()) is None:
        data = await stream.receive_some(HELLO_BYTES_MAX)
        if not data:
            raise TransportError("closed", None, "the connection was closed during the handshake")
        reader.feed(data)
    return bytes(body)


async def greet(stream: trio.abc.Stream, hello: Hello) -> Welcome:
    """Send `hello` on an outgoing connection and return the response.

    Raises:
        TransportError: the other side rejected it or is not a trioraft node; see `kind`.
    """
    peer = hello.receiver or None
    try:
        await stream.send_all(encode_frame([encode_hello(hello)]))
        welcome = decode_welcome(await receive_greeting(stream))
    except ProtocolVersionError as error:
        raise TransportError("version", peer, str(error)) from error
    except WireError as error:
        raise TransportError(
            "protocol", peer, f"the other side is not a trioraft node: {error}"
        ) from error
    if welcome.refusal is not None:
        raise RejectedError(
            printable(welcome.refusal),
            peer,
            f"rejected by the other side: {printable(welcome.detail)}",
        )
    return welcome


async def introduce(
    stream: trio.abc.Stream, me: Identity, peer: NodeId, lane: str, receiver: Receiver
) -> Identity:
    """Perform the dialling side of the handshake, and verify that the expected node responded.

    Raises:
        TransportError: either side rejected the other; see `kind`.
    """
    mismatch = distrust(stream, me.cluster_id, peer)
    if mismatch is not None:
        raise RejectedError(mismatch[0], peer, f"rejected by this node: {mismatch[1]}")
    observer = receiver if isinstance(receiver, DialObserver) else None
    hello = Hello(
        cluster_id=me.cluster_id,
        sender=me.node_id,
        receiver=peer,
        store_id=me.store_id,
        incarnation=me.incarnation,
        lane=lane,
        settings=me.settings,
        origin=me.origin if observer is None else observer.origin_for(peer),
    )
    try:
        welcome = await greet(stream, hello)
    except RejectedError as error:
        if observer is not None:
            observer.rejected_by(peer, error.kind)
        raise
    if welcome.sender != peer:
        raise TransportError("wrong-node", peer, f"node {welcome.sender} is at that address")
    identity = _sender_of(welcome, me.cluster_id)
    # NB: snapshots are sent from the caller's task. If the transport has stopped, that task must
    # see its cancellation before it calls the receiver.
    await trio.lowlevel.checkpoint_if_cancelled()
    if (refusal := await decision(partial(_ask, receiver, identity))) is not None:
        raise RejectedError(refusal[0], peer, f"rejected by this node: {refusal[1]}")
    if observer is not None:
        observer.accepted_by(identity)
    return identity


def _sender_of(sent: Hello | Welcome, cluster_id: str) -> Identity:
    return Identity(
        cluster_id, sent.sender, sent.store_id, sent.incarnation, sent.settings, sent.origin
    )


def _ask(receiver: Receiver, peer: Identity) -> tuple[str, str] | None:
    reason = receiver.check_peer(peer)
    return None if reason is None else split_reason(reason)


async def decision(check: Callable[[], tuple[str, str] | None]) -> tuple[str, str] | None:
    """Repeat `check` while it is undecided, and return its result without another checkpoint.

    Waiting for the decision, within the handshake's timeout, spares a restarted peer the backoff.
    """
    while (refusal := check()) is not None and refusal[0] == UNDECIDED:  # noqa: ASYNC110  # has no event
        await trio.sleep(_RECHECK_SECONDS)
    return refusal


def check_peer_hello(hello: Hello, me: Identity, receiver: Receiver) -> tuple[str, str] | None:
    """Check a peer's `hello`. Return None to accept it, or the code and text of the rejection."""
    if hello.cluster_id != me.cluster_id:
        return _other_cluster(hello)
    if hello.receiver != me.node_id:
        return _other_node(hello, me)
    if hello.sender == me.node_id:
        return "wrong-node", f"the caller claims this node's own id, {me.node_id}"
    return _ask(receiver, _sender_of(hello, hello.cluster_id))


def check_client_hello(
    hello: Hello, me: Identity, who: PeerName | None, *, is_near: bool
) -> tuple[str, str] | None:
    """Check a client's `hello`. Returns the same as `check_peer_hello`.

    Args:
        who: the name in the client's certificate, if any.
        is_near: whether the client is on this host.
    """
    if who is not None and who.cluster != me.cluster_id:
        text = f"the certificate belongs to {who}, but this node is in another cluster"
        return "wrong-cluster", text
    if not (hello.cluster_id or who or is_near):
        return "wrong-cluster", "a client on another host must name the cluster"
    if hello.cluster_id not in ("", me.cluster_id):
        return _other_cluster(hello)
    return None if hello.receiver in (0, me.node_id) else _other_node(hello, me)


def _other_cluster(hello: Hello) -> tuple[str, str]:
    # NB: do not reveal this node's cluster id to an unauthenticated connection.
    text = f"the caller is in cluster {printable(hello.cluster_id)!r}, but this node is not"
    return "wrong-cluster", text


def _other_node(hello: Hello, me: Identity) -> tuple[str, str]:
    return (
        "wrong-node",
        f"this is node {me.node_id}, and the caller wants node {hello.receiver}",
    )


async def answer(
    stream: trio.abc.SendStream, me: Identity, refusal: tuple[str, str] | None
) -> None:
    """Send the `Welcome`. A rejection omits the store id and incarnation, which would help the
    caller impersonate this node.
    """
    if refusal is None:
        welcome = Welcome(
            me.node_id, me.store_id, me.incarnation, settings=me.settings, origin=me.origin
        )
    else:
        welcome = Welcome(me.node_id, NO_STORE, 0, *refusal)
    await stream.send_all(encode_frame([encode_welcome(welcome)]))


def split_reason(reason: str) -> tuple[str, str]:
    """Split ``code: text`` into its parts. A reason without a valid code gets ``refused``."""
    kind, _, text = reason.partition(":")
    return (kind, text.strip() or reason) if _KIND.fullmatch(kind) else ("refused", reason)
