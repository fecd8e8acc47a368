"""Collects raw values from the file, the variables and the flags, and rejects unknown names."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import attrs

from .._errors import ConfigError
from ._file import KeyPath, read_toml
from ._keys import Key
from ._tables import KEYS, MOVED, TABLES
from ._values import shown

FILE_VARIABLE: Final = "TRIORAFT_CONFIG"

_NOT_OURS: Final = re.compile(
    "TRIORAFT_("
    "ALLOW_TMPFS|"
    "CONFIG|NODE|CLUSTER|CERTIFICATES|FENCING_TOKEN|RECORD|REPLAY|DEV(_.*)?"  # of clients and tests
    # Kubernetes adds these for every Service whose name starts with "trioraft".
    r"|(.+_)?(SERVICE_HOST|SERVICE_PORT(_.+)?|PORT_\d+_(TCP|UDP|SCTP)(_.+)?)"
    ")"
)

_SYNONYMS: Final = MOVED | {
    "addresses": "nodes",
    "base_dir": "data_dir",
    "bind_addr": "listen",
    "certificates": "tls_dir",
    "data": "data_dir",
    "id": "node_id",
    "members": "nodes",
    "peers": "nodes",
    "port": "listen",
    "tls": "tls_dir",
    "token": "http_token",
}
"""Likely names for a key whose spelling is not close to it."""


class Override(NamedTuple):
    """A value from a flag or from a program."""

    name: str
    value: Any
    place: str


@attrs.frozen
class Given:
    """A raw value and its origin."""

    key: Key
    value: Any
    place: str
    directory: Path | None = None
    """The base of a relative path, if that is not the working directory."""
    inner_places: Mapping[KeyPath, str] = attrs.Factory(dict)
    """The places of the value's parts, if it is a table in a file."""


def nearest_key(name: str) -> Key:
    """Return the key that was most likely meant by an unknown name."""
    name = name.lower().replace("-", "_")
    table, _, last = name.rpartition(".")
    if synonym := _SYNONYMS.get(name):
        return KEYS[synonym]

    def closeness(known: str) -> float:
        known_table, _, known_last = known.rpartition(".")
        whole = difflib.SequenceMatcher(None, name, known).ratio()
        # The key may be right, and only stand in the wrong table.
        part = difflib.SequenceMatcher(None, last, known_last).ratio()
        return max(whole, part) + (0.05 if table == known_table else 0)

    name, last = name[:100], last[:100]
    best = max([*KEYS, *_SYNONYMS], key=closeness)
    return KEYS[_SYNONYMS.get(best, best)]


def from_file(path: Path) -> Iterator[Given]:
    document, lines = read_toml(path)
    places = {key: f"{path}:{line}" for key, line in lines.items()}
    for parts, value in _flatten(document):
        name, place = ".".join(parts), places.get(parts, str(path))
        if name not in KEYS:
            raise ConfigError(f"{place}: {_unknown_in_file(name, value)}")
        inner = {key[1:]: each for key, each in places.items() if key[:1] == parts}
        yield Given(KEYS[name], value, place, path.parent, inner)


def _flatten(document: Mapping[str, Any]) -> Iterator[tuple[KeyPath, Any]]:
    for name, value in document.items():
        if name in TABLES and isinstance(value, Mapping):
            yield from (((name, field), each) for field, each in value.items())
        else:
            yield (name,), value


def _unknown_in_file(name: str, value: object) -> str:
    if name in TABLES and name not in _SYNONYMS:
        return f"{name} must be a table: write [{name}], and its keys below"
    if "." not in name and isinstance(value, Mapping):
        tables = [*TABLES, "nodes", "clients"]
        nearest = difflib.get_close_matches(name.lower(), tables, n=1, cutoff=0)[0]
        return f"unknown table {shown(name)}: did you mean [{nearest}]?"
    table, _, field = nearest_key(name).name.rpartition(".")
    where = f" in [{table}]" if table else ", above the first [table]"
    is_same_table = table == name.rpartition(".")[0]
    return f"unknown key {shown(name)}: did you mean {field}{'' if is_same_table else where}?"


def from_variables(environ: Mapping[str, str]) -> Iterator[Given]:
    keys = {key.variable: key for key in KEYS.values()}
    for variable, raw in sorted(environ.items()):
        if not variable.startswith("TRIORAFT_"):
            continue
        value = unquoted(raw)
        if variable in keys:
            # An empty token is more likely a failed lookup than a wish for no token.
            if value or keys[variable].is_secret:
                yield Given(keys[variable], value, variable)
        elif value and not _is_foreign(variable, value):
            name = variable.removeprefix("TRIORAFT_").lower()
            table, _, field = name.partition("_")
            nearest = nearest_key(f"{table}.{field}" if table in TABLES and field else name)
            raise ConfigError(f"{variable}: unknown variable: did you mean {nearest.variable}?")


def unquoted(value: str) -> str:
    """Remove the carriage return and the quotes that some readers of environment files keep."""
    value = value.strip()
    return found[2] if (found := re.fullmatch(r"""(["'])([^"']*)\1""", value)) else value


def _is_foreign(variable: str, value: str) -> bool:
    is_service = variable.endswith("_PORT") and value.startswith(("tcp://", "udp://", "sctp://"))
    return is_service or bool(_NOT_OURS.fullmatch(variable))


def from_overrides(overrides: Iterable[Override]) -> Iterator[Given]:
    for override, raw, place in overrides:
        for parts, value in _flatten({override: raw}):
            if (name := ".".join(map(str, parts))) not in KEYS:
                nearest = nearest_key(name).name
                raise ConfigError(f"{place}: unknown key {shown(name)}: did you mean {nearest}?")
            yield Given(KEYS[name], value, place)
