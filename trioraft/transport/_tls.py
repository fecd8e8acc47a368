"""Authenticates the other end of a connection: by mutual TLS over TCP, and by user id on a Unix
socket.

- A certificate's identity is a subjectAltName URI, ``trioraft://CLUSTER/node/3`` or
  ``trioraft://CLUSTER/client/NAME``, with percent-encoded parts. So node 2's certificate cannot be
  used as node 3, nor a client's as a node.
- OpenSSL checks the chain, dates and key usage. `distrust` checks the identity afterwards, so that
  trioraft's handshake can tell the rejected node why.
- `Credentials` holds the SSL contexts. `reload` accepts new files only if they pass a handshake
  with themselves. Open connections are unaffected.

`TlsStream` is used instead of `trio.SSLStream` for three reasons:

- It sends the alert that explains a rejected certificate. Trio drops the alert, so the other side
  would only see the connection close.
- `seal` encrypts synchronously, so an idle node can write a frame without a task switch.
- It returns all available records in one call. A frame often spans several.

It allows one reader and one writer at a time. Only the writer writes, so TLS's own responses (to a
key update, for example) go out with the next frame. A TCP close without ``close_notify`` counts as
the end of the stream. That is safe because frames carry their length, and a close between frames
has no meaning.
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
    """The paths of a process's PEM files. A node reloads them when they change. ``~`` is expanded
    and relative paths are made absolute on construction.
    """

    certificate: Path = attrs.field(converter=_as_path, validator=_is_path)
    """This process's certificate, followed by any intermediate certificates."""

    key: Path = attrs.field(converter=_as_path, validator=_is_path)
    """The certificate's unencrypted private key."""

    authorities: Path = attrs.field(converter=_as_path, validator=_is_path)
    """The certificate authorities (CAs) that are trusted to sign peers' certificates."""


Kind: TypeAlias = Literal["node", "client"]

_NAME: Final = re.compile("trioraft://([^/]+)/(node|client)/([^/]+)")


@attrs.frozen
class PeerName:
    """The identity in a certificate."""

    cluster: str
    kind: Kind
    name: str
    """The client's name, or the node's id in decimal."""

    @classmethod
    def of_node(cls, cluster: str, node_id: NodeId) -> PeerName:
        return cls(cluster, "node", str(node_id))

    @classmethod
    def parse(cls, uri: str) -> PeerName | None:
        """Parse an identity URI. Return None if it is invalid or not in canonical form."""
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
    """TLS failed, or one side rejected the other. `kind` is a short, stable code."""

    def __init__(self, kind: str, text: str) -> None:
        self.kind = kind
        super().__init__(text)


HANDSHAKE_SECONDS: Final = 10
"""Timeout of the TLS handshake."""

NO_TLS: Final = "no-tls"
"""The other side closed the connection without any TLS response. It may support only plaintext."""

_RECORD_BYTES: Final = 16 << 10
_RECEIVE_BYTES: Final = 64 << 10
_UNSENT_BYTES_MAX: Final = 64 << 10
"""The limit on TLS's own pending output while this side has nothing to write."""
_ALERT_SECONDS: Final = 1


class TlsStream(trio.abc.Stream):
    """TLS over another stream. Made by `Credentials`."""

    def __init__(
        self, stream: trio.abc.Stream, context: ssl.SSLContext, *, received: bytes | None = None
    ) -> None:
        """
        Args:
            received: None on the client side. On the server side, the bytes already read.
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
        """Whether data has arrived after the handshake, which proves that the other side accepted
        us.
        """

    async def do_handshake(self) -> None:
        """Perform the TLS handshake and verify the other side's certificate.

        Raises:
            TlsError: either side rejected the other, or the handshake timed out.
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
        raise TlsError("timeout", f"no TLS handshake within {HANDSHAKE_SECONDS} s")

    async def _flush(self) -> None:
        if self._outgoing.pending:
            with suppress(trio.BrokenResourceError):  # the next read detects this too
                await self.transport_stream.send_all(self._outgoing.read())

    async def _receive_greeting(self) -> None:
        try:
            received = await self.transport_stream.receive_some(_RECEIVE_BYTES)
        except trio.BrokenResourceError:
            received = b""
        if not received:
            text = "the other side closed the connection during the TLS handshake"
            if self._has_heard:
                raise TlsError("closed", text)
            raise TlsError(
                NO_TLS, f"{text}, without responding: it may accept only plaintext; check its log"
            )
        self._has_heard = True
        self._incoming.write(received)

    def peer_certificate(self) -> dict[str, Any]:
        return cast("dict[str, Any]", self._tls.getpeercert())

    def seal(self, data: bytes) -> bytes:
        """Encrypt `data`. Results must be sent in the order of the calls.

        Raises:
            TlsError: the connection is broken.
        """
        try:
            self._tls.write(data)  # a memory BIO never writes partially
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
                # In TLS 1.3 the server may reject us after our handshake has completed. Read its
                # alert for the reason.
                with trio.move_on_after(_ALERT_SECONDS):
                    await self.receive_some(1)
            raise

    async def wait_send_all_might_not_block(self) -> None:
        await self.transport_stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return the available plaintext, or ``b""`` at the end of the stream.

        Raises:
            TlsError: the data was tampered with, or the other side rejected this one.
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
            raise TlsError("tls", "the other side requests too many key updates")
        self._is_confirmed = self._is_confirmed or bool(pieces)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    async def aclose(self) -> None:
        await self.transport_stream.aclose()


_DATES: Final = {
    9: "it is not valid yet: compare the clocks of the two hosts",
    10: "it has expired: renew it",
}
_PURPOSE: Final = 26
"""OpenSSL's certificate verification codes."""

_FOREIGN: Final = frozenset({2, 18, 19, 20, 21})


def _explain(error: ssl.SSLError) -> tuple[str, str]:
    """Return the kind and the text of an error of OpenSSL."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return "bad-certificate", f"the other side's certificate is rejected: {_fault(error)}"
    reason = _reason(error)
    if reason == "peer did not return a certificate":
        return "no-certificate", "the other side presented no certificate: give it one (`tls`)"
    _, is_alert, name = reason.partition(" alert ")
    if is_alert:
        return "refused-certificate", (
            f"the other side rejected our certificate or the connection: {name}; its log has"
            " the reason"
        )
    return "tls", f"TLS failed: {reason}"


def _reason(error: OSError) -> str:
    """Return the short text of an error of OpenSSL or of the system."""
    return str(getattr(error, "reason", None) or error.strerror or error).lower().replace("_", " ")


def _fault(error: ssl.SSLError) -> str:
    """Describe why a certificate failed verification."""
    if not isinstance(error, ssl.SSLCertVerificationError):
        return _reason(error)
    code = error.verify_code
    if code in _DATES:
        return _DATES[code]
    if code in _FOREIGN:
        return (
            f"it is not signed by a trusted authority ({error.verify_message}): it belongs to"
            " another cluster, or its CA is missing from `authorities`"
        )
    if code == _PURPOSE:
        return "its key usage is wrong: it must allow both server and client authentication"
    return error.verify_message


@attrs.frozen
class Validity:
    """The expiry of a certificate."""

    path: Path
    """Its file."""
    subject: str
    expires_at: float
    """Seconds since 1970."""
    begins_at: float


@attrs.frozen
class _Loaded:
    """The result of loading the files once."""

    client: ssl.SSLContext
    server: ssl.SSLContext
    name: PeerName
    validities: tuple[Validity, ...]


_Files: TypeAlias = tuple[object, ...]


class Credentials:
    """This process's loaded certificates.

    The constructor and `reload` do blocking file I/O, so call them in a thread if the files are not
    local. `client_stream` and `server_stream` remain usable during a reload.
    """

    def __init__(self, tls: TlsConfig) -> None:
        """
        Raises:
            ConfigError: a file is unreadable, or peers would reject the certificate.
        """
        self.tls: Final = tls
        self._tried = self._seen = self._look()
        self._loaded = _load(tls)

    @property
    def name(self) -> PeerName:
        """The identity in this process's certificate."""
        return self._loaded.name

    @property
    def validities(self) -> tuple[Validity, ...]:
        """The expiry of this process's certificate, then of the authorities in its chain."""
        return self._loaded.validities

    def reload(self) -> None:
        """Reload the files for new connections. Open connections are unaffected.

        Raises:
            ConfigError: as for the constructor, or the new certificate has a different identity.
                The old credentials stay in use.
        """
        self._tried = self._look()
        loaded = _load(self.tls)
        if loaded.name != self.name:
            raise ConfigError(
                f"the certificate in {self.tls.certificate} belongs to {loaded.name}, but"
                f" this is {self.name}"
            )
        self._loaded = loaded

    def have_changed(self) -> bool:
        """Return whether the files have changed since the last load, and have been stable since the
        previous call. Files that are replaced one by one are inconsistent in between.
        """
        seen, self._seen = self._seen, self._look()
        return self._seen == seen != self._tried

    def _look(self) -> _Files:
        return tuple(map(_identity, (self.tls.certificate, self.tls.key, self.tls.authorities)))

    async def client_stream(self, stream: trio.abc.Stream) -> TlsStream:
        """Start TLS on an outgoing connection. Check the other side's identity with `peer_name`.

        Raises:
            TlsError: either side rejected the other, or the handshake timed out. The stream is
                closed.

        Cancellation: the stream is closed.
        """
        return await _begin(TlsStream(stream, self._loaded.client))

    async def server_stream(self, stream: trio.abc.Stream, received: bytes = b"") -> TlsStream:
        """Start TLS on an accepted connection. Otherwise like `client_stream`.

        Args:
            received: bytes already read from the stream.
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
    own, *issuers = _self_handshake(tls, client, server)
    name = name_in(own)
    if name is None:
        raise ConfigError(f"the certificate in {tls.certificate} {_NO_IDENTITY}")
    trusted = client.get_ca_certs()
    validities = [_validity(tls.certificate, str(name), own)]
    for each in issuers:
        path = tls.authorities if each in trusted else tls.certificate
        validities.append(_validity(path, _subject(each), each))
    return _Loaded(client, server, name, tuple(validities))


def _validity(path: Path, subject: str, certificate: dict[str, Any]) -> Validity:
    end, begin = (ssl.cert_time_to_seconds(certificate[key]) for key in ("notAfter", "notBefore"))
    return Validity(path, subject, end, begin)


def _check_files(tls: TlsConfig) -> None:
    """Check for problems that OpenSSL would report without naming the file."""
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


_CORRUPT: Final = "is corrupt or of an unsupported type"


def _context(tls: TlsConfig, protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # identity is in the URI, and addresses may change
    context.verify_mode = ssl.CERT_REQUIRED
    # Allow trusting an intermediate CA, since an organisation's root also signs for others.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        # Without session tickets, every connection checks the certificate, and the server's
        # handshake ends with a read.
        context.num_tickets = 0

    def refuse() -> str:
        raise ConfigError(
            f"the key in {tls.key} is encrypted, but a node must start unattended: decrypt it"
            " (openssl pkey) and make it readable only by the node's user"
        )

    try:
        context.load_cert_chain(tls.certificate, tls.key, refuse)
    except OSError as error:
        if "MISMATCH" in str(error):
            raise ConfigError(
                f"the key in {tls.key} does not match the certificate in {tls.certificate}"
            ) from error
        raise ConfigError(f"{tls.certificate} or {tls.key} {_CORRUPT}: {_reason(error)}") from error
    try:
        context.load_verify_locations(tls.authorities)
    except OSError as error:
        raise ConfigError(f"{tls.authorities} {_CORRUPT}: {_reason(error)}") from error
    return context


def _self_handshake(
    tls: TlsConfig, client: ssl.SSLContext, server: ssl.SSLContext
) -> list[dict[str, Any]]:
    """Handshake with ourselves in both roles, and return the chain that a peer would verify, from
    our certificate to the trusted authority.

    Raises:
        ConfigError: a peer would reject the certificate.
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
                f"the certificate in {tls.certificate} would be rejected: {_fault(error)}"
            ) from error
    # NB: the public `get_verified_chain` needs Python 3.13, and returns undecoded certificates.
    # Names alone cannot tell the chain, since a renewed authority may keep its name.
    return [each.get_info() for each in cast(Any, accepting)._sslobj.get_verified_chain()]


def _subject(certificate: dict[str, Any]) -> str:
    return ", ".join(value for part in certificate["subject"] for _, value in part)


_NO_IDENTITY: Final = (
    "names no node and no client: it needs one URI such as trioraft://CLUSTER/node/3 among its"
    " alternative names"
)


def name_in(certificate: dict[str, Any]) -> PeerName | None:
    """Return a certificate's identity, or None unless it has exactly one."""
    uris = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
    names = [uri for uri in uris if uri.lower().startswith("trioraft:")]
    return PeerName.parse(names[0]) if len(names) == 1 else None


def peer_name(stream: trio.abc.Stream) -> PeerName | None:
    """Return the identity of the other end of a connection, or None if it is plaintext.

    Raises:
        TlsError: ``wrong-certificate``: the certificate has no identity. ``wrong-user``: the other
            end of a Unix socket runs as another user.
    """
    if isinstance(stream, TlsStream):
        name = name_in(stream.peer_certificate())
        if name is None:
            raise TlsError("wrong-certificate", f"the certificate of the other side {_NO_IDENTITY}")
        return name
    if (user := _user_of(stream)) is not None and user not in (0, os.geteuid()):
        raise TlsError(
            "wrong-user",
            f"the process at the other end belongs to user {user}, and this one to user"
            f" {os.geteuid()}: both ends of a Unix socket need the same user",
        )
    return None


def distrust(stream: trio.abc.Stream, cluster_id: str, node_id: NodeId) -> tuple[str, str] | None:
    """Check that the other end is the given node. Return the code and text of the rejection, or
    None if it matches or the connection is plaintext.
    """
    try:
        found, wanted = peer_name(stream), PeerName.of_node(cluster_id, node_id)
    except TlsError as error:
        return error.kind, str(error)
    if found in (None, wanted):
        return None
    kind = "wrong-cluster" if found.cluster != cluster_id else "wrong-node"
    return kind, (
        f"the certificate belongs to {found}, not to {wanted}: check the files and the"
        " address of that node"
    )


def _user_of(stream: trio.abc.Stream) -> int | None:
    """Return the uid at the other end of a Unix socket. None for other streams, and on platforms
    without ``SO_PEERCRED``, where only the file's permissions apply.
    """
    option = getattr(socket, "SO_PEERCRED", None)
    if option is None or not isinstance(stream, trio.SocketStream):
        return None
    if stream.socket.family != getattr(socket, "AF_UNIX", None):
        return None
    form = struct.Struct("3i")  # process, user, group
    try:
        found = stream.socket.getsockopt(socket.SOL_SOCKET, option, form.size)
    except OSError:
        return -1  # The connection has just been closed.
    return cast(int, form.unpack(found)[1])
