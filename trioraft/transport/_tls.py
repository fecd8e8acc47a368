"""Who is at the other end of a connection: TLS with certificates on both sides over TCP, and the
user of the other process on a Unix socket.

How it works:

- A certificate names what it is for in a URI of its subjectAltName: ``trioraft://CLUSTER/node/3``
  or ``trioraft://CLUSTER/client/NAME``, cluster and name percent-encoded. So a stolen certificate
  of node 2 is not good for node 3, and the certificate of a client is never that of a node.
- TLS checks that a known authority signed the certificate, its dates and its use. The name is
  checked right after the handshake of TLS (`distrust`), so that the welcome of trioraft's own
  handshake can tell the refused node the reason.
- `Credentials` holds the contexts of TLS. `reload` makes new ones from the files, and takes them
  only if they work: a handshake with itself finds each fault that a peer would find. Open
  connections keep what they began with.

`TlsStream` takes the place of `trio.SSLStream`, for three reasons:

- It sends the alert that says why a certificate was refused. Trio drops it, so the refused side
  would only see the end of the connection.
- `seal` encrypts without a step of a task, so the engine can write a frame itself
  (`OutgoingConnection`).
- It returns all records that have arrived at once. A frame often has several.

It has one reader and one writer at a time. Only the writer writes: an answer that TLS itself wants
to give, such as that to a change of keys, leaves with the next frame. The end of a TCP connection
is the end of the stream, with or without a word of TLS. That is safe, because frames know their
length, and nothing follows from a connection that ends between two of them.

The parts, in this order: the configuration, names, `TlsStream`, texts of errors, `Credentials`, and
`distrust`.
"""

from __future__ import annotations

import os
import re
import socket
import ssl
import struct
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias, cast
from urllib.parse import quote, unquote

import attrs
import trio

from .._errors import ConfigError, repr_of
from .._paths import absolute_path
from .._types import NodeId


def _as_path(value: str | os.PathLike[str]) -> Path:
    given: object = value
    if not isinstance(given, str | os.PathLike) or not given or "\0" in str(given):
        return cast(Path, str(given) if isinstance(given, Path) else given)  # `_is_path` rejects it
    return absolute_path(value, "a path in TlsConfig")


def _is_path(_instance: object, attribute: attrs.Attribute[Path], value: Any) -> None:
    if not isinstance(value, Path):
        raise ConfigError(f"{attribute.name} must be the path of a file, not {repr_of(value)}")


@attrs.frozen
class TlsConfig:
    """The files with which a process proves who it is, in PEM format. They are read again when they
    change. ``~`` is expanded, and relative paths are made absolute when this object is created.
    """

    certificate: Path = attrs.field(converter=_as_path, validator=_is_path)
    """The certificate of this node, followed by those between it and the authority, if any."""

    key: Path = attrs.field(converter=_as_path, validator=_is_path)
    """The private key of the certificate, not encrypted."""

    authorities: Path = attrs.field(converter=_as_path, validator=_is_path)
    """The certificates of the authorities that sign those of the peers."""


Kind: TypeAlias = Literal["node", "client"]

_NAME: Final = re.compile("trioraft://([^/]+)/(node|client)/([^/]+)")


@attrs.frozen
class PeerName:
    """What a certificate is for."""

    cluster: str
    kind: Kind
    name: str
    """Of a node: its id, in decimal digits."""

    @classmethod
    def of_node(cls, cluster: str, node_id: NodeId) -> PeerName:
        return cls(cluster, "node", str(node_id))

    @classmethod
    def parse(cls, uri: str) -> PeerName | None:
        """Read a URI. None: it is no such name, or not written in the one way that it has."""
        found = _NAME.fullmatch(uri)
        if found is None:
            return None
        cluster, kind, name = found.groups()
        read = cls(unquote(cluster), cast(Kind, kind), unquote(name))
        return read if read.uri == uri else None

    @property
    def uri(self) -> str:
        return f"trioraft://{quote(self.cluster, safe='')}/{self.kind}/{quote(self.name, safe='')}"

    def __str__(self) -> str:
        return f"{self.kind} {self.name} of cluster {self.cluster!r}"


class TlsError(trio.BrokenResourceError):
    """One side of a connection has refused the other before a word was said. `kind` is short and
    stable.
    """

    def __init__(self, kind: str, text: str) -> None:
        self.kind = kind
        super().__init__(text)


HANDSHAKE_SECONDS: Final = 10
"""How long a handshake of TLS may take."""

NO_TLS: Final = "no-tls"
"""The other side ended the connection without a word of TLS: it may speak plain text only."""

_RECORD_BYTES: Final = 16 << 10
_RECEIVE_BYTES: Final = 64 << 10
_UNSENT_BYTES_MAX: Final = 64 << 10
"""What TLS itself may want to send while this side has nothing to write."""
_ALERT_SECONDS: Final = 1


class TlsStream(trio.abc.Stream):
    """TLS over another stream. Made by `Credentials`."""

    def __init__(
        self, stream: trio.abc.Stream, context: ssl.SSLContext, *, received: bytes | None = None
    ) -> None:
        """
        Args:
            received: None: this side has dialled. Otherwise what the caller has sent already.
        """
        self.transport_stream: Final = stream
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._has_heard = bool(received)
        self._incoming.write(received or b"")
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_side=received is not None
        )
        self._is_over = False
        self._is_confirmed = False
        """The other side has sent something after the handshake, so it accepts this side."""

    async def do_handshake(self) -> None:
        """Agree on keys and check the certificate of the other side.

        Raises:
            TlsError: either side refuses the other, or the other side does not answer.
        """
        with trio.move_on_after(HANDSHAKE_SECONDS):
            while True:
                try:
                    self._tls.do_handshake()
                except ssl.SSLWantReadError:
                    await self._flush()
                    await self._receive_greeting()
                except ssl.SSLError as error:
                    await self._flush()  # the alert
                    raise TlsError(*_explain(error)) from error
                else:
                    return await self._flush()
        raise TlsError("timeout", f"no handshake of TLS within {HANDSHAKE_SECONDS} s")

    async def _flush(self) -> None:
        if self._outgoing.pending:
            with suppress(trio.BrokenResourceError):  # What comes next finds the end, too.
                await self.transport_stream.send_all(self._outgoing.read())

    async def _receive_greeting(self) -> None:
        try:
            received = await self.transport_stream.receive_some(_RECEIVE_BYTES)
        except trio.BrokenResourceError:
            received = b""
        if not received:
            text = "the other side ended the connection during the handshake of TLS"
            if self._has_heard:
                raise TlsError("closed", text)
            raise TlsError(
                NO_TLS, f"{text}, without an answer: it may accept plain text only; look at its log"
            )
        self._has_heard = True
        self._incoming.write(received)

    def peer_certificate(self) -> dict[str, Any]:
        return cast("dict[str, Any]", self._tls.getpeercert())

    def seal(self, data: bytes) -> bytes:
        """Encrypt what is to be sent. The result must be sent before any that comes later.

        Raises:
            TlsError: the connection has broken.
        """
        try:
            self._tls.write(data)  # all of it: memory is never full
        except ssl.SSLError as error:
            raise TlsError(*_explain(error)) from error
        return self._outgoing.read()

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send.

        Cancellation: a part may have been sent. Close the stream.
        """
        try:
            await self.transport_stream.send_all(self.seal(bytes(data)))
        except trio.BrokenResourceError:
            if not self._is_confirmed:
                # The other side may have refused this one while the handshake was over here
                # already. Its alert says why.
                with trio.move_on_after(_ALERT_SECONDS):
                    await self.receive_some(1)
            raise

    async def wait_send_all_might_not_block(self) -> None:
        await self.transport_stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return what has arrived; nothing at the end of the stream.

        Raises:
            TlsError: the bytes were changed on their way, or the other side has refused this one.
        """
        if self._is_over or self._has_more():
            await trio.lowlevel.checkpoint()
            data = self._open(max_bytes)
            if data or self._is_over:
                return data
        while True:
            received = await self.transport_stream.receive_some(_RECEIVE_BYTES)
            if not received:
                return b""
            self._incoming.write(received)
            data = self._open(max_bytes)
            if data or self._is_over:
                return data

    def _has_more(self) -> bool:
        return bool(self._incoming.pending or self._tls.pending())

    def _open(self, max_bytes: int | None) -> bytes:
        """Decrypt the records that have arrived, up to `max_bytes`."""
        room, pieces = max_bytes or _RECEIVE_BYTES, list[bytes]()
        try:
            while room and self._has_more():
                piece = self._tls.read(min(room, _RECORD_BYTES))
                if not piece:
                    self._is_over = True
                    break
                pieces.append(piece)
                room -= len(piece)
        except ssl.SSLWantReadError:
            pass  # The last record is not complete.
        except ssl.SSLError as error:
            raise TlsError(*_explain(error)) from error
        if self._outgoing.pending > _UNSENT_BYTES_MAX:
            raise TlsError("tls", "the other side asks for new keys again and again")
        self._is_confirmed = self._is_confirmed or bool(pieces)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    async def aclose(self) -> None:
        await self.transport_stream.aclose()


_DATES: Final = {
    9: "it is not valid yet: compare the clocks of the two machines",
    10: "it has expired: renew it",
}
_PURPOSE: Final = 26
"""Numbers of OpenSSL for what is wrong with a certificate."""

_FOREIGN: Final = frozenset({2, 18, 19, 20, 21})


def _explain(error: ssl.SSLError) -> tuple[str, str]:
    """Return the kind and the text of an error of OpenSSL."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return "bad-certificate", f"the certificate of the other side is refused: {_fault(error)}"
    reason = _reason(error)
    if reason == "peer did not return a certificate":
        return "no-certificate", "the other side shows no certificate: give it one (`tls`)"
    _, is_alert, name = reason.partition(" alert ")
    if is_alert:
        return "refused-certificate", (
            f"the other side refuses the certificate of this one, or the connection: {name}; its"
            " log has the reason"
        )
    return "tls", f"TLS failed: {reason}"


def _reason(error: OSError) -> str:
    """Return the short text of an error of OpenSSL or of the system."""
    return str(getattr(error, "reason", None) or error.strerror or error).lower().replace("_", " ")


def _fault(error: ssl.SSLError) -> str:
    """Return what is wrong with a certificate."""
    if not isinstance(error, ssl.SSLCertVerificationError):
        return _reason(error)
    code = error.verify_code
    if code in _DATES:
        return _DATES[code]
    if code in _FOREIGN:
        return (
            f"no authority that is known here has signed it ({error.verify_message}): it is of"
            " another cluster, or the file `authorities` lacks its authority"
        )
    if code == _PURPOSE:
        return "it is not meant for this use: it must be good for servers and for clients"
    return error.verify_message


@attrs.frozen
class Validity:
    """Until when a certificate is good."""

    path: Path
    """Its file."""
    subject: str
    expires_at: float
    """Seconds since 1970."""


@attrs.frozen
class _Loaded:
    """What was made of the files at one moment."""

    client: ssl.SSLContext
    server: ssl.SSLContext
    name: PeerName
    validities: tuple[Validity, ...]


_Files: TypeAlias = tuple[object, ...]


class Credentials:
    """The certificates of this process, ready for use. They are read from their files by the
    constructor and by `reload`, which therefore may block: call them in a thread if the files are
    not local. `client_stream` and `server_stream` may be used meanwhile.
    """

    def __init__(self, tls: TlsConfig) -> None:
        """
        Raises:
            ConfigError: a file cannot be read, or no peer would accept what is in it. The text says
                why.
        """
        self.tls: Final = tls
        self._tried = self._seen = self._look()
        self._loaded = _load(tls)

    @property
    def name(self) -> PeerName:
        """What the certificate of this process is for."""
        return self._loaded.name

    @property
    def validities(self) -> tuple[Validity, ...]:
        """Until when the certificate of this process and those of the authorities are good."""
        return self._loaded.validities

    def reload(self) -> None:
        """Read the files again. New connections use what they hold; open ones go on as they are.

        Raises:
            ConfigError: as the constructor; or the new certificate is for another name. Nothing has
                changed.
        """
        self._tried = self._look()
        loaded = _load(self.tls)
        if loaded.name != self.name:
            raise ConfigError(
                f"the certificate in {self.tls.certificate} is that of {loaded.name}, and this is"
                f" {self.name}"
            )
        self._loaded = loaded

    def have_changed(self) -> bool:
        """Whether the files are others than those that were read last, and have been so since the
        call before this one: files that are replaced one after the other do not fit meanwhile.
        """
        seen, self._seen = self._seen, self._look()
        return self._seen == seen != self._tried

    def _look(self) -> _Files:
        return tuple(map(_identity, (self.tls.certificate, self.tls.key, self.tls.authorities)))

    async def client_stream(self, stream: trio.abc.Stream) -> TlsStream:
        """Begin TLS on a connection that this side has dialled. Check with `peer_name` who answers.

        Raises:
            TlsError: one side refuses the other, or the other side does not answer. The connection
                is closed.
        Cancellation: the connection is closed.
        """
        return await _begin(TlsStream(stream, self._loaded.client))

    async def server_stream(self, stream: trio.abc.Stream, received: bytes = b"") -> TlsStream:
        """Begin TLS on a connection that was accepted. The rest is as with `client_stream`.

        Args:
            received: what was read from the connection already.
        """
        return await _begin(TlsStream(stream, self._loaded.server, received=received))


async def _begin(stream: TlsStream) -> TlsStream:
    try:
        await stream.do_handshake()
    except BaseException:
        await trio.aclose_forcefully(stream)  # noqa: ASYNC102  # waits for nothing
        raise
    return stream


def _identity(path: Path) -> object:
    try:
        found = path.stat()
    except OSError as error:
        return error.errno
    return found.st_ino, found.st_dev, found.st_size, found.st_mtime_ns


def _load(tls: TlsConfig) -> _Loaded:
    _check_files(tls)
    client, server = (
        _context(tls, protocol) for protocol in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER)
    )
    own = _shake_hands(tls, client, server)
    name = name_in(own)
    if name is None:
        raise ConfigError(f"the certificate in {tls.certificate} {_NAMELESS}")
    validities = [
        Validity(tls.certificate, str(name), ssl.cert_time_to_seconds(own["notAfter"])),
        *(
            Validity(tls.authorities, _subject(each), ssl.cert_time_to_seconds(each["notAfter"]))
            for each in cast("list[dict[str, Any]]", client.get_ca_certs())
        ),
    ]
    return _Loaded(client, server, name, tuple(validities))


def _check_files(tls: TlsConfig) -> None:
    """Find what OpenSSL would report without a name."""
    for path, kind in (
        (tls.certificate, b"CERTIFICATE"),
        (tls.key, b"PRIVATE KEY"),
        (tls.authorities, b"CERTIFICATE"),
    ):
        try:
            text = path.read_bytes()
        except OSError as error:
            raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
        if kind + b"-----" not in text:
            raise ConfigError(f"{path} has no {kind.decode().lower()} in PEM format")


_DAMAGED: Final = "is damaged, or of a kind that cannot be used"


def _context(tls: TlsConfig, protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # Nodes have names of their own, and addresses that change.
    context.verify_mode = ssl.CERT_REQUIRED
    # An authority of a large organisation signs for others too: the one below it may be given.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        # Without tickets there is no way round the certificate, and each handshake ends in a read.
        context.num_tickets = 0

    def refuse() -> str:
        raise ConfigError(
            f"the key in {tls.key} is encrypted, and a node has to start by itself: decrypt it"
            " (openssl pkey), and let only the node's user read it"
        )

    try:
        context.load_cert_chain(tls.certificate, tls.key, refuse)
    except OSError as error:
        if "MISMATCH" in str(error):
            raise ConfigError(
                f"the key in {tls.key} is not that of the certificate in {tls.certificate}"
            ) from error
        raise ConfigError(f"{tls.certificate} or {tls.key} {_DAMAGED}: {_reason(error)}") from error
    try:
        context.load_verify_locations(tls.authorities)
    except OSError as error:
        raise ConfigError(f"{tls.authorities} {_DAMAGED}: {_reason(error)}") from error
    return context


def _shake_hands(tls: TlsConfig, client: ssl.SSLContext, server: ssl.SSLContext) -> dict[str, Any]:
    """Let the credentials meet themselves, in both roles. Return the certificate as it is seen.

    Raises:
        ConfigError: a peer would refuse it.
    """
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialling = client.wrap_bio(back, there)
    accepting = server.wrap_bio(there, back, server_side=True)
    for side in (dialling, accepting, dialling, accepting):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            raise ConfigError(
                f"the certificate in {tls.certificate} would be refused: {_fault(error)}"
            ) from error
    return cast("dict[str, Any]", accepting.getpeercert())


def _subject(certificate: dict[str, Any]) -> str:
    return ", ".join(value for part in certificate["subject"] for _, value in part)


_NAMELESS: Final = (
    "names no node and no client: it needs one URI such as trioraft://CLUSTER/node/3 among its"
    " alternative names"
)


def name_in(certificate: dict[str, Any]) -> PeerName | None:
    """Return what a certificate is for. None: it has no such name, or more than one."""
    uris = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
    names = [uri for uri in uris if uri.lower().startswith("trioraft:")]
    return PeerName.parse(names[0]) if len(names) == 1 else None


def peer_name(stream: trio.abc.Stream) -> PeerName | None:
    """Return whose certificate the other end of a connection has shown. None: the connection is in
    plain text.

    Raises:
        TlsError: ``wrong-certificate``: it has no such name. ``wrong-user``: at the other end of a
            Unix socket is a process of another user.
    """
    if isinstance(stream, TlsStream):
        name = name_in(stream.peer_certificate())
        if name is None:
            raise TlsError("wrong-certificate", f"the certificate of the other side {_NAMELESS}")
        return name
    if (user := _user_of(stream)) not in (None, 0, os.geteuid()):
        raise TlsError(
            "wrong-user",
            f"the process at the other end belongs to user {user}, and this one to user"
            f" {os.geteuid()}: both ends of a Unix socket need the same user",
        )
    return None


def distrust(stream: trio.abc.Stream, cluster_id: str, node_id: NodeId) -> tuple[str, str] | None:
    """Return why the other end of a connection is not the node that it should be, as kind and text.
    None: it is, or the connection is in plain text.
    """
    try:
        found, wanted = peer_name(stream), PeerName.of_node(cluster_id, node_id)
    except TlsError as error:
        return error.kind, str(error)
    if found in (None, wanted):
        return None
    kind = "wrong-cluster" if found.cluster != cluster_id else "wrong-node"
    return kind, (
        f"the certificate is that of {found}, not of {wanted}: check which files that node has, and"
        " its address"
    )


def _user_of(stream: trio.abc.Stream) -> int | None:
    """Return the user of the process at the other end of a Unix socket. None: it is none, or this
    system does not tell. The permissions of the file hold all the same.
    """
    if not isinstance(stream, trio.SocketStream) or stream.socket.family != socket.AF_UNIX:
        return None
    option = getattr(socket, "SO_PEERCRED", None)
    if option is None:
        return None
    form = struct.Struct("3i")  # process, user, group
    try:
        found = stream.socket.getsockopt(socket.SOL_SOCKET, option, form.size)
    except OSError:
        return -1  # The connection has just been closed.
    return cast(int, form.unpack(found)[1])
