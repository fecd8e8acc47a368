"""Settings of the transport over TCP and Unix sockets, and the addresses in them.

Each queue, buffer and wait of the transport is bounded by a field here. Sizes are in bytes, times
in seconds.

The first part reads addresses. A node listens at ``host:port``, at ``[::1]:port`` for an IPv6
address, at ``*:port`` for all addresses of its machine, or at ``unix:/path`` for a socket file on
this machine. `TcpTransportConfig` and `RpcServerConfig` follow: the dialling and the listening
side.
"""

from __future__ import annotations

import ipaddress
import os
import re
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, TypeAlias

import attrs

from .._errors import ConfigError, repr_of, seconds, text_of, truth, whole
from .._paths import expand_home
from .._types import NodeId
from ..wire import BATCH_BYTES_MAX, FRAME_BYTES_LIMIT

_FORMS = "an address is host:port, or [address]:port for IPv6, with a port from {low} to 65535"

_UNIX: Final = "unix:"
_UNIX_FORM = "the address of a Unix socket is unix:/absolute/path"

UNIX_PATH_BYTES_MAX: Final = 107 if sys.platform == "linux" else 103
"""How many bytes of a path the system's address structure holds, without its closing zero."""


@attrs.frozen
class Address:
    """A host and a TCP port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str, *, low: int = 1) -> Address:
        """Read an address.

        Args:
            low: the lowest port allowed. 0 reads an address to listen at: the system may choose the
                port, and the host may stand for all addresses of the machine.

        Raises:
            ConfigError: the text is no address. The error quotes the text and shows the form.
        """
        forms = _FORMS.format(low=low)
        if not isinstance(text, str):
            raise ConfigError(f"{repr_of(text)} is not a text; {forms}")
        host, port = _split(text, forms)
        # NB: isdecimal() also accepts the digits of other scripts, and int() reads them.
        if not (
            port.isascii() and port.isdecimal() and len(port) <= 5 and low <= int(port) <= 65535
        ):
            raise ConfigError(f"{text!r} has no valid port; {forms}")
        if low and _is_everywhere(host):
            raise ConfigError(
                f"{text!r} is good to listen at, but names no machine: give the address at which"
                " the other nodes reach this one"
            )
        return cls(host.lower(), int(port))

    @property
    def is_loopback(self) -> bool:
        """True if nothing that is sent to this address can leave this machine. A name other than
        ``localhost`` may resolve to any address, so it counts as outside.
        """
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@attrs.frozen
class UnixAddress:
    """A socket file. Nothing that is sent there can leave this machine. The permissions of the file
    say who may connect.
    """

    path: str

    @classmethod
    def parse(cls, text: str) -> UnixAddress:
        """Read ``unix:/path`` or ``unix:~/path``.

        Raises:
            ConfigError: the text is no such address, its path is too long for the system, or this
                system has no Unix sockets.
        """
        if not hasattr(socket, "AF_UNIX"):
            raise ConfigError(f"{text!r}: this system has no Unix sockets")
        path = text.removeprefix(_UNIX)
        if path.startswith(("@", "\0")):
            raise ConfigError(
                f"{text!r}: abstract sockets, which have no file and no permissions, are not"
                f" supported; {_UNIX_FORM}"
            )
        if path.startswith("~"):
            try:
                path = expand_home(path)
            except ConfigError:
                raise ConfigError(f"{text!r} has an unknown home directory; {_UNIX_FORM}") from None
        if not path.startswith("/") or path.startswith("//") or path.endswith("/"):
            # NB: a relative path would name another file in each process that learns of the
            # address.
            raise ConfigError(
                f"{text!r} has no absolute path of a file, with one slash at its beginning;"
                f" {_UNIX_FORM}"
            )
        if not path.isprintable():
            raise ConfigError(f"{text!r} has unprintable characters in its path; {_UNIX_FORM}")
        size = len(os.fsencode(path))
        if size > UNIX_PATH_BYTES_MAX:
            raise ConfigError(
                f"{text!r}: a path of {size} bytes, and the system allows a socket at most"
                f" {UNIX_PATH_BYTES_MAX}"
            )
        return cls(path)

    @property
    def is_loopback(self) -> bool:
        return True

    def __str__(self) -> str:
        return f"{_UNIX}{self.path}"


AnyAddress: TypeAlias = Address | UnixAddress


def parse_address(text: str, *, low: int = 1) -> AnyAddress:
    """Read an address of any form.

    Args:
        low: the lowest port allowed; 0: an address to listen at (`Address.parse`).

    Raises:
        ConfigError: the text is no address.
    """
    is_unix = text_of(text).startswith(_UNIX)
    return UnixAddress.parse(text) if is_unix else Address.parse(text, low=low)


def check_distinct(addresses: Mapping[NodeId, str], name: str = "`addresses`") -> None:
    """Check that no two nodes have the same address, however it is spelled. Names are not looked
    up, except that ``localhost`` stands for 127.0.0.1 and ::1.

    Args:
        name: the argument or option that holds the addresses, for the message.

    Raises:
        ConfigError: two nodes have the same address.
    """
    holders = dict[object, NodeId]()
    for node_id, text in addresses.items():
        for endpoint in _endpoints(text):
            if (other := holders.setdefault(endpoint, node_id)) != node_id:
                spelling = "" if addresses[other] == text else f" (as {addresses[other]})"
                raise ConfigError(
                    f"{name} has node {node_id} at {text}, where node {other} is{spelling}: each"
                    " node needs an address of its own"
                )


def _endpoints(text: str) -> list[object]:
    """Return what an address leads to, in a form that can be compared."""
    try:
        address = parse_address(text)
    except ConfigError:
        return [repr_of(text)]  # a custom transport may have addresses of another form
    if isinstance(address, UnixAddress):
        return [os.path.realpath(address.path)]
    if ":" in address.host:
        ip = ipaddress.IPv6Address(address.host)
        return [(str(ip.ipv4_mapped or ip), address.port)]
    host = address.host.encode("idna").decode().removesuffix(".")
    with suppress(OSError, ValueError):  # it is a name
        host = socket.inet_ntoa(socket.inet_aton(host))  # which also reads "127.1"
    hosts = ("127.0.0.1", "::1") if host == "localhost" else (host,)
    return [(each, address.port) for each in hosts]


def _split(text: str, forms: str) -> tuple[str, str]:
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or not rest.startswith(":"):
            raise ConfigError(f"{text!r} is no address; {forms}")
        return _ipv6(host, text, forms), rest[1:]
    host, colon, port = text.rpartition(":")
    if (
        not colon
        or not host
        or ":" in host
        or any(letter.isspace() or letter in "[]/@,;=\"'" for letter in host)
    ):
        raise ConfigError(f"{text!r} is no address; {forms}")
    if re.fullmatch(r"[0-9.]+", host) and re.search(r"\b0+([89]|[1-9][0-9])", host):
        raise ConfigError(
            f"{text!r} has a number with a leading zero, which the system reads as octal: remove"
            " the zero"
        )
    try:
        host.encode("idna")
    except UnicodeError as error:
        raise ConfigError(f"{text!r} has no valid host name ({error}); {forms}") from None
    return host, port


def _is_everywhere(host: str) -> bool:
    """Whether a host stands for all addresses of the machine that listens there."""
    try:
        if ":" in host:
            address = ipaddress.IPv6Address(host)
            return (address.ipv4_mapped or address).is_unspecified
        return host == "*" or not any(socket.inet_aton(host))  # which also reads "0"
    except OSError:
        return False  # a name


def _ipv6(host: str, text: str, forms: str) -> str:
    try:
        return str(ipaddress.IPv6Address(host))
    except ValueError:
        raise ConfigError(f"{text!r} holds no IPv6 address in its brackets; {forms}") from None


_MIB = 1 << 20


@attrs.frozen(kw_only=True)
class TcpTransportConfig:
    """How a node dials its peers and what it keeps for them."""

    connect_timeout: float = attrs.field(default=10, validator=seconds(0.01, 3600))
    """How long an attempt may take, from dialling the address to the end of the handshake."""

    read_timeout: float = attrs.field(default=30, validator=seconds(0.01, 3600))
    """How long a ping may go unanswered before the connection is closed and the peer is dialled
    again.
    """

    write_timeout: float = attrs.field(default=30, validator=seconds(0.01, 3600))
    """How long the writing of one frame may take. The connection to a peer that reads more slowly
    is closed, and the peer is dialled again.
    """

    max_connections_per_addr: int = attrs.field(default=5, validator=whole(3, 64))
    """Connections to one peer: one for each of the two lanes, and the rest for snapshots."""

    tcp_keepalive: bool = attrs.field(default=True, validator=truth)
    """Use the system's own probes, in addition to the pings. TCP only."""

    tcp_nodelay: bool = attrs.field(default=True, validator=truth)
    """Send small writes at once. With False the system collects them, which costs up to 40 ms each.
    TCP only.
    """

    batch_bytes_max: int = attrs.field(default=256 << 10, validator=whole(1024, BATCH_BYTES_MAX))
    """How many bytes of messages one frame collects. A single larger message is sent in a frame of
    its own.
    """

    frame_bytes_max: int = attrs.field(default=16 * _MIB, validator=whole(_MIB, FRAME_BYTES_LIMIT))
    """The largest frame that is written. A message that needs more is dropped, counted and logged,
    unless it carries a single entry of the log.
    """

    queue_bytes_max: int = attrs.field(default=32 * _MIB, validator=whole(1024, 1 << 30))
    """How many bytes may wait for one lane of one peer. A single larger message is accepted if the
    queue is empty.
    """

    queue_messages_max: int = attrs.field(default=16384, validator=whole(1, 1 << 20))
    """How many messages may wait for one lane of one peer: small messages cost more memory than
    their bytes.
    """

    ping_interval: float = attrs.field(default=10, validator=seconds(0.01, 600))
    """The time between the answer to a ping and the next ping on the same lane, whether the lane is
    idle or busy. Must be below `read_timeout`.
    """

    backoff_min: float = attrs.field(default=0.05, validator=seconds(0.001, 60))
    """The first wait before a peer is dialled again. Each failure doubles the wait. Each wait is
    then shortened at random, by up to a half.
    """

    backoff_max: float = attrs.field(default=1.0, validator=seconds(0.001, 600))
    """The longest such wait. Also how long a connection must last to count as a success."""

    insecure: bool = attrs.field(default=False, validator=truth)
    """True: plain TCP may leave this machine. Everyone on the way can then read and forge it. With
    `tls` of `open_manager`, a peer that does not answer in TLS is dialled in plain text.
    """

    def __attrs_post_init__(self) -> None:
        _check_ping(self)
        if self.backoff_min > self.backoff_max:
            raise ConfigError(
                f"backoff_min ({self.backoff_min}) must not be above backoff_max"
                f" ({self.backoff_max})"
            )


def _check_ping(config: TcpTransportConfig) -> None:
    if config.ping_interval >= config.read_timeout:
        raise ConfigError(
            f"ping_interval ({config.ping_interval}) must be below read_timeout"
            f" ({config.read_timeout}): peers close a connection on which they hear nothing for"
            " that long"
        )


@attrs.frozen(kw_only=True)
class RpcServerConfig:
    """Where a node listens, and how much it grants to its callers."""

    bind_addr: str = attrs.field(default="127.0.0.1:5001")
    """``host:port``, ``[::1]:port`` or ``unix:/path``; port 0 lets the system choose. A name stands
    for each of its addresses, and ``*:port`` for all of the machine, with IPv4 and IPv6.
    """

    max_connections: int = attrs.field(default=1024, validator=whole(1, 1 << 16))
    """How many connections of peers that have introduced themselves may be open."""

    max_connections_per_addr: int = attrs.field(default=5, validator=whole(3, 64))
    """How many of these connections one peer may have: one for each lane, and the rest for
    snapshots.
    """

    unauthenticated_connections_max: int = attrs.field(default=64, validator=whole(1, 1 << 16))
    """How many connections that have not introduced themselves may be open. One more closes the
    oldest of them.
    """

    clients_max: int = attrs.field(default=64, validator=whole(0, 1 << 16))
    """How many connections of callers that are no nodes may be open. They take no places of peers.
    """

    client_requests_max: int = attrs.field(default=4096, validator=whole(4, 1 << 20))
    """How many requests all these callers may have under way; one of them a quarter of that. One
    more is refused with `BusyError`.
    """

    client_bytes_max: int = attrs.field(default=64 * _MIB, validator=whole(1024, 1 << 36))
    """The same in bytes, of requests and of answers that wait. A single larger request is accepted
    if nothing else is under way.
    """

    handshake_timeout: float = attrs.field(default=10, validator=seconds(0.01, 600))
    """How long a connection may take to introduce itself."""

    read_timeout: float = attrs.field(default=30, validator=seconds(0.01, 3600))
    """How long a connection may be silent before it is closed. The `ping_interval` of the peers
    must be below this time.
    """

    write_timeout: float = attrs.field(default=30, validator=seconds(0.01, 3600))
    """How long the answer to a ping may take to be written."""

    frame_bytes_max: int = attrs.field(default=16 * _MIB, validator=whole(_MIB, FRAME_BYTES_LIMIT))
    """The largest frame that is read, unless the peer has told at the handshake that it writes
    larger ones. Nodes tell at least 64 MiB, which the largest entry of a log may need. The
    connection of a peer that announces a larger frame is closed before anything is allocated.
    """

    tcp_keepalive: bool = attrs.field(default=True, validator=truth)
    """Use the system's own probes, in addition to the peers' pings. TCP only."""

    tcp_nodelay: bool = attrs.field(default=True, validator=truth)
    """Send answers at once. TCP only."""

    backlog: int = attrs.field(default=128, validator=whole(1, 1 << 16))
    """How many connections the system may hold before the listener accepts them."""

    insecure: bool = attrs.field(default=False, validator=truth)
    """True: plain TCP may be offered to other machines. Everyone who can reach the port can then
    act as any node. With `tls` of `open_manager`, peers may come in TLS and in plain text.
    """

    @bind_addr.validator
    def _check_bind_addr(self, attribute: attrs.Attribute[str], value: str) -> None:
        try:
            parse_address(value, low=0)
        except ConfigError as error:
            raise ConfigError(f"bind_addr: {error}") from None

    @property
    def address(self) -> AnyAddress:
        return parse_address(self.bind_addr, low=0)


def check_protected(
    address: AnyAddress, config: TcpTransportConfig | RpcServerConfig, *, is_encrypted: bool
) -> None:
    """Refuse plain TCP that leaves this machine, unless it was asked for.

    Raises:
        ConfigError: it would. The text names both ways out.
    """
    if not (is_encrypted or config.insecure or address.is_loopback):
        raise ConfigError(
            f"{address} is no loopback address, and plain TCP protects nothing: encrypt it by"
            f" tls=TlsConfig(...), or accept that by insecure=True in {type(config).__name__}"
        )
