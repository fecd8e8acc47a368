"""Transport settings and address parsing. Sizes are in bytes and times in seconds.

An address is ``host:port``, ``[::1]:port`` for IPv6, or ``unix:/path``. A listener may also use
``*:port`` for all interfaces. The prefix ``quic://`` selects QUIC instead of TCP.
"""

from __future__ import annotations

import importlib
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

_QUIC: Final = "quic://"
_UNIX: Final = "unix:"
_UNIX_FORM = "the address of a Unix socket is unix:/absolute/path"

UNIX_PATH_BYTES_MAX: Final = 107 if sys.platform == "linux" else 103
"""The longest path that fits into ``sockaddr_un``, excluding the terminating NUL."""


@attrs.frozen
class Address:
    """A host and a TCP port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str, *, low: int = 1) -> Address:
        """Parse an address.

        Args:
            low: the lowest allowed port. Pass 0 for a bind address, which also allows wildcard
                hosts.

        Raises:
            ConfigError: the address is malformed.
        """
        forms = _FORMS.format(low=low)
        if not isinstance(text, str):
            raise ConfigError(f"{repr_of(text)} is not a string; {forms}")
        host, port = _split(text, forms)
        # NB: isdecimal() also accepts the digits of other scripts, and int() reads them.
        if not (
            port.isascii() and port.isdecimal() and len(port) <= 5 and low <= int(port) <= 65535
        ):
            raise ConfigError(f"{text!r} has no valid port; {forms}")
        if low and _is_everywhere(host):
            raise ConfigError(
                f"{text!r} is a bind address that names no host: use the address at which"
                " other nodes reach this one"
            )
        return cls(host.lower(), int(port))

    @property
    def is_loopback(self) -> bool:
        """Whether traffic to this address stays on this host. Names other than ``localhost`` could
        resolve to anything, so they count as remote.
        """
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@attrs.frozen
class QuicAddress(Address):
    """A host and a UDP port, for QUIC."""

    def __str__(self) -> str:
        return f"{_QUIC}{Address(self.host, self.port)}"


@attrs.frozen
class UnixAddress:
    """The path of a Unix socket. Its file permissions control who may connect."""

    path: str

    @classmethod
    def parse(cls, text: str) -> UnixAddress:
        """Parse ``unix:/path`` or ``unix:~/path``.

        Raises:
            ConfigError: the address is malformed, the path is too long, or the platform has no Unix
                sockets.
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
            # NB: a relative path would mean a different file in each process.
            raise ConfigError(
                f"{text!r} is not an absolute file path with a single leading slash; {_UNIX_FORM}"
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
    """Parse a TCP, QUIC or Unix socket address.

    Args:
        low: the lowest allowed port. Pass 0 for a bind address.

    Raises:
        ConfigError: the address is malformed.
    """
    if text_of(text).startswith(_QUIC):
        return QuicAddress.parse(text.removeprefix(_QUIC), low=low)
    if re.match(r"(udp|quic):.*:", text_of(text), re.IGNORECASE):
        raise ConfigError(f"{text!r} is not an address; for QUIC, write quic://host:port")
    is_unix = text_of(text).startswith(_UNIX)
    return UnixAddress.parse(text) if is_unix else Address.parse(text, low=low)


def over_quic(address: AnyAddress) -> AnyAddress:
    """Return the QUIC address with the same host and port. A Unix socket stays what it is."""
    return QuicAddress(address.host, address.port) if isinstance(address, Address) else address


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
    """Return the endpoints that an address refers to, in comparable form."""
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
    if "\0" in text:
        raise ConfigError(f"{text!r} has a NUL character; {forms}")
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or not rest.startswith(":"):
            raise ConfigError(f"{text!r} is not an address; {forms}")
        return _ipv6(host, text, forms), rest[1:]
    host, colon, port = text.rpartition(":")
    if (
        not colon
        or not host
        or ":" in host
        or any(letter.isspace() or letter in "[]/@,;=\"'" for letter in host)
    ):
        raise ConfigError(f"{text!r} is not an address; {forms}")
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
    """Return whether `host` is a wildcard for all interfaces."""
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
        raise ConfigError(f"{text!r} has no IPv6 address in its brackets; {forms}") from None


_MIB = 1 << 20


@attrs.frozen(kw_only=True)
class TcpTransportConfig:
    """Timeouts and queue limits of a node's outgoing connections."""

    connect_timeout: float = attrs.field(default=10, validator=seconds(0.01, 3600))
    """Seconds allowed for connecting, including the handshake."""

    read_timeout: float = attrs.field(default=30, validator=seconds(0.01, 3600))
    """Seconds to wait for a pong before reconnecting."""

    write_timeout: float = attrs.field(default=30, validator=seconds(0.01, 3600))
    """Seconds allowed for writing one frame before reconnecting."""

    max_connections_per_addr: int = attrs.field(default=5, validator=whole(3, 64))
    """Connections to one peer: control, append, and the rest for snapshots."""

    tcp_keepalive: bool = attrs.field(default=True, validator=truth)
    """Enable TCP keepalive, in addition to pings."""

    tcp_nodelay: bool = attrs.field(default=True, validator=truth)
    """Disable Nagle's algorithm, which can delay a small write by up to 40 ms. TCP only."""

    batch_bytes_max: int = attrs.field(default=256 << 10, validator=whole(1024, BATCH_BYTES_MAX))
    """Bytes of messages to merge into one frame. A larger message is sent alone."""

    frame_bytes_max: int = attrs.field(default=16 * _MIB, validator=whole(_MIB, FRAME_BYTES_LIMIT))
    """The largest frame to write. A larger message is dropped, counted and logged, unless it
    carries a single log entry.
    """

    queue_bytes_max: int = attrs.field(default=32 * _MIB, validator=whole(1024, 1 << 30))
    """The size limit of each connection's send queue. An empty queue accepts one larger message."""

    queue_messages_max: int = attrs.field(default=16384, validator=whole(1, 1 << 20))
    """The message limit of each connection's send queue. It bounds the overhead of small messages.
    """

    ping_interval: float = attrs.field(default=10, validator=seconds(0.01, 600))
    """Seconds from a pong to the next ping, on idle and busy connections alike. Must be less than
    `read_timeout`.
    """

    backoff_min: float = attrs.field(default=0.05, validator=seconds(0.001, 60))
    """The initial reconnect delay in seconds. It doubles with each failure, and jitter shortens it
    by up to half.
    """

    backoff_max: float = attrs.field(default=1.0, validator=seconds(0.001, 600))
    """The longest reconnect delay. A connection must last this long to reset the backoff."""

    insecure: bool = attrs.field(default=False, validator=truth)
    """Allow plaintext TCP to other hosts, which anyone on the path can read and forge. With `tls`,
    fall back to plaintext for peers that do not use TLS.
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
            f" ({config.read_timeout}): peers close a connection that is silent for that long"
        )


@attrs.frozen(kw_only=True)
class RpcServerConfig:
    """A node's bind address, and the limits on its incoming connections."""

    bind_addr: str = attrs.field(default="127.0.0.1:5001")
    """``host:port``, ``[::1]:port``, ``quic://host:port`` or ``unix:/path``. Port 0 picks a free
    port. A name binds all its addresses, and ``*:port`` all IPv4 and IPv6 interfaces.
    """

    max_connections: int = attrs.field(default=1024, validator=whole(1, 1 << 16))
    """The limit on peer connections that have completed the handshake."""

    max_connections_per_addr: int = attrs.field(default=5, validator=whole(3, 64))
    """The limit per peer: control, append, and the rest for snapshots."""

    unauthenticated_connections_max: int = attrs.field(default=1024, validator=whole(1, 1 << 16))
    """The limit on connections that have not completed the handshake. Beyond it, the oldest is
    closed. More than 64 are allowed only up to an eighth of the descriptor limit.
    """

    clients_max: int = attrs.field(default=2048, validator=whole(0, 1 << 16))
    """The limit on client connections, which do not count towards `max_connections`. Clients are
    also rejected when the process is close to its descriptor limit.
    """

    clients_reserved: int = attrs.field(default=16, validator=whole(0, 1024))
    """Connections beyond `clients_max` for operators, such as the command line. Nodes that call
    groups on this one have as many again.
    """

    client_requests_max: int = attrs.field(default=4096, validator=whole(4, 1 << 20))
    """The limit on in-flight requests of all clients; one client may use a quarter. Further
    requests fail with `BusyError`.
    """

    client_bytes_max: int = attrs.field(default=64 * _MIB, validator=whole(1024, 1 << 36))
    """The same limit in bytes, for requests and unsent responses. One larger request is accepted if
    nothing else is in flight.
    """

    client_waiters_max: int = attrs.field(default=65536, validator=whole(4, 1 << 20))
    """The limit on waiting queries of all clients (`NotYet`); one client may use a quarter. Further
    ones fail with `BusyError`. They do not count towards `client_requests_max`, and have a budget
    of `client_bytes_max` to themselves.
    """

    handshake_timeout: float = attrs.field(default=10, validator=seconds(0.01, 600))
    """Seconds allowed for the handshake."""

    read_timeout: float = attrs.field(default=30, validator=seconds(0.01, 3600))
    """Seconds of silence before a connection is closed. Must exceed the peers' `ping_interval`."""

    write_timeout: float = attrs.field(default=30, validator=seconds(0.01, 3600))
    """Seconds allowed for writing a pong, or responses to a client."""

    frame_bytes_max: int = attrs.field(default=16 * _MIB, validator=whole(_MIB, FRAME_BYTES_LIMIT))
    """The largest frame to accept, unless a peer announces a higher limit in the handshake. Nodes
    announce at least 64 MiB, for the largest log entry. A larger frame closes the connection before
    any memory is allocated for it.
    """

    tcp_keepalive: bool = attrs.field(default=True, validator=truth)
    """Enable TCP keepalive, in addition to the peers' pings."""

    tcp_nodelay: bool = attrs.field(default=True, validator=truth)
    """Disable Nagle's algorithm for responses. TCP only."""

    backlog: int = attrs.field(default=1024, validator=whole(1, 1 << 16))
    """The listen backlog of the socket."""

    insecure: bool = attrs.field(default=False, validator=truth)
    """Accept plaintext TCP from other hosts, so anyone who can reach the port can impersonate any
    node. With `tls`, accept both TLS and plaintext.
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
    """Reject plaintext TCP beyond this host, unless `insecure` is set.

    Raises:
        ConfigError: the address is not loopback, and neither TLS nor `insecure` is set; or see
            `check_quic`.
    """
    if isinstance(address, QuicAddress):
        check_quic(str(address), has_tls=is_encrypted)
    if not (is_encrypted or config.insecure or address.is_loopback):
        raise ConfigError(
            f"{address} is not a loopback address, and plain TCP is unprotected: pass"
            f" tls=TlsConfig(...), or set insecure=True in {type(config).__name__}"
        )


def check_quic(subject: str, *, has_tls: bool, advice: str = "pass tls=TlsConfig(...)") -> None:
    """Check that QUIC can be used, and import its code, so that the first dial does not have to.

    Raises:
        ConfigError: there is no TLS, or aioquic is not installed.
    """
    if not has_tls:
        raise ConfigError(f"{subject} needs TLS, even on loopback or with insecure: {advice}")
    try:
        importlib.import_module(".quic", __package__)
    except ImportError as error:
        text = f"{subject} needs an extra: pip install 'trioraft[quic]' ({error})"
        raise ConfigError(text) from None
