"""The top-level keys of a node's configuration.

A line in `TOP_KEYS` adds a key to the file, the variables, the flags and ``--check``.

``trioraft --help`` loads this module, so it imports other layers only inside functions.
"""

from __future__ import annotations

from typing import Any, Final

import attrs

from . import _values
from ._values import Parse, class_or_name, list_of, one_of, or_off, per_node

BUILTIN_NAMES: Final = ("Map", "Set", "Counter", "Lock", "Election", "Queue")
"""The built-in types that need no subclass."""


@attrs.frozen
class Key:
    """One setting."""

    name: str
    """``key``, or ``table.key``."""
    parse: Parse
    help: str = ""
    default: Any = None
    field: attrs.Attribute[Any] | None = None
    """The field of a config class that receives the value."""

    @property
    def variable(self) -> str:
        return "TRIORAFT_" + self.name.upper().replace(".", "_")

    @property
    def flag(self) -> str:
        if "." in self.name:
            return f"--set {self.name}"
        return "--" + self.name.replace("_", "-")

    @property
    def is_switch(self) -> bool:
        return self.parse is _values.flag

    @property
    def is_secret(self) -> bool:
        """Whether the value must stay out of output, and out of the process list."""
        return self.parse is _values.secret

    @property
    def is_path(self) -> bool:
        return self.parse in (_values.path, _path_or_off)

    @property
    def is_list(self) -> bool:
        """Whether the flag may be repeated."""
        return isinstance(self.default, tuple | dict)


def _listen(value: object) -> str:
    from ..transport import parse_address

    parse_address(address := _values.text(value), low=0)
    return address


def _address(value: object) -> str:
    from ..transport import parse_address

    return str(parse_address(_values.text(value)))


def _url(url: str) -> None:
    from ..web import check_site

    check_site(None, {1: url})


def _http(value: object) -> str:
    from ..transport import Address

    if not isinstance(value, str):
        raise _values.BadValueError('expected an address such as "127.0.0.1:8001", or "off"')
    Address.parse(value.strip(), low=0)
    return value.strip()


_path_or_off: Final = or_off(_values.path)
_addresses: Final = per_node(_address, "10.0.0.1:5001")
_urls: Final = per_node(_url, "http://10.0.0.1:8001/")
_levels: Final = one_of("debug", "info", "warning", "error")

TOP_KEYS: Final = (
    Key("cluster_id", _values.text, "the cluster's name, the same on all nodes"),
    Key("nodes", _addresses, "the address of every node: 1=HOST:PORT,2=HOST:PORT,...", {}),
    Key("node_id", _values.node_or_host, "this node's id, or its host name in `nodes`"),
    Key("data_dir", _values.path, "this node's data directory"),
    Key("listen", _listen, "where to listen, if not on this node's address in `nodes`"),
    Key("join", list_of(_address), "for a new node: the address of any member", ()),
    Key("advertise", _address, "the address at which others reach a node that joins"),
    Key("admit_by_certificate", _values.flag, "let nodes join without `trioraft admit`", False),
    Key("zone", _values.text, "this node's availability zone or rack"),
    Key("host", _values.text, "this node's host, if several nodes share it"),
    Key("objects", list_of(class_or_name), "your classes to host, as MODULE:CLASS", ()),
    Key("builtins", list_of(one_of(*BUILTIN_NAMES)), "the built-in types to host", BUILTIN_NAMES),
    Key("quota", or_off(_values.size), "the size limit of new named groups, or off", 1 << 30),
    Key("tls_dir", _path_or_off, "the directory with this node's TLS files"),
    Key("insecure", _values.flag, "allow plaintext TCP between hosts", False),
    Key("clients", _values.clients, "the rights of TLS clients: NAME=RIGHT+RIGHT,...", {}),
    Key("http", or_off(_http), "the address of the status page, health checks and metrics"),
    Key("http_token", _values.secret, "the token that HTTP clients must send"),
    Key("http_token_file", _path_or_off, "a file with the token that HTTP clients must send"),
    Key("http_insecure", _values.flag, "allow HTTP from other hosts without a token", False),
    Key("http_certificate", _path_or_off, "a PEM certificate, to serve HTTPS"),
    Key("http_key", _path_or_off, "the private key of that certificate"),
    Key("http_pages", _urls, "the status pages of the other nodes: 2=URL,3=URL", {}),
    Key("log_level", _levels, "debug, info, warning or error", "info"),
    Key("log_format", one_of("text", "json"), "text or json", "text"),
)
