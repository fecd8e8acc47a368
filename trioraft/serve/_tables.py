"""The keys of the configuration's tables, and `KEYS`, which has all keys.

A table's keys are the fields of a config class, so a new field needs no change here.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import attrs

from ..core import GroupConfig
from ..manager import MultiRaftConfig, PlacementConfig
from ..storage import StorageConfig
from ..transport import RpcServerConfig, TcpTransportConfig, TlsConfig
from . import _values
from ._keys import TOP_KEYS, Key
from ._values import Parse, list_of, or_off

TABLES: Final[dict[str, type[Any]]] = {
    "manager": MultiRaftConfig,
    "placement": PlacementConfig,
    "group": GroupConfig,
    "storage": StorageConfig,
    "transport": TcpTransportConfig,
    "server": RpcServerConfig,
    "tls": TlsConfig,
}

MOVED: Final = {
    "storage.base_dir": "data_dir",
    "server.bind_addr": "listen",
    "placement.objects": "objects",
    "placement.quota": "quota",
    "placement.zone": "zone",
    "placement.host": "host",
}
"""Fields that have a key at the top level instead of one in their table."""

_BY_ANNOTATION: Final[dict[str, Parse]] = {
    "bool": _values.flag,
    "int": _values.whole,
    "float": _values.duration,
    "str": _values.text,
    "Path": _values.path,
    "tuple[NodeId, ...]": list_of(_values.node),
}


def _parser_of(field: attrs.Attribute[Any]) -> Parse:
    annotation = str(field.type).removesuffix(" | None")
    parse = _BY_ANNOTATION[annotation]
    if annotation == "int" and {"bytes", "size", "bandwidth"} & {*field.name.split("_")}:
        parse = _values.size
    return parse if annotation == str(field.type) else or_off(parse)


def _table_keys() -> Iterator[Key]:
    for table, kind in TABLES.items():
        for field in attrs.fields(kind):
            if (name := f"{table}.{field.name}") not in MOVED:
                default = None if field.default is attrs.NOTHING else field.default
                yield Key(name, _parser_of(field), default=default, field=field)


KEYS: Final = {key.name: key for key in (*TOP_KEYS, *_table_keys())}
