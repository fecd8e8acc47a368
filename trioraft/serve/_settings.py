"""The effective value of every key, and errors that say where a value came from."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import attrs

from .._errors import ConfigError
from .._paths import absolute_path, expand_home
from .._types import NodeId
from ..manager import Rights
from ._placeholders import describe_placeholder
from ._sources import Given
from ._tables import KEYS, TABLES
from ._values import BadValueError


class Setting(NamedTuple):
    """The effective value of one key."""

    key: str
    value: Any
    """The value as JSON would hold it. A secret is masked."""
    source: str
    """A file and line, a variable, a flag, ``default``, or the key that it follows from."""

    @property
    def is_masked(self) -> bool:
        return KEYS[self.key].is_secret and self.value is not None


class Settings:
    """The parsed values. Of several values for a key, the last one counts, but all are checked."""

    def __init__(self, sources: Iterable[Given]) -> None:
        self._given = dict[str, Given]()
        self._values = {name: key.default for name, key in KEYS.items()}
        self._derived = dict[str, str]()
        for given in sources:
            self._values[given.key.name] = _parse(given)
            self._given[given.key.name] = given

    def __getitem__(self, name: str) -> Any:
        return self._values[name]

    def require(self, *names: str, file: Path | None) -> None:
        """Raise `ConfigError` unless all these keys are set."""
        if missing := [KEYS[name] for name in names if not self[name]]:
            raise ConfigError(
                f"missing {', '.join(key.name for key in missing)}: add to"
                f" {file or 'a configuration file'}, or set"
                f" {', '.join(key.variable for key in missing)}, or pass"
                f" {', '.join(key.flag for key in missing)}"
                + ("" if self._given else ". `trioraft dev` runs a cluster without configuration")
            )

    def derive(self, name: str, value: object, source: str) -> None:
        """Set a default that depends on other settings."""
        if name not in self._given:
            self._values[name], self._derived[name] = value, source

    def replace(self, name: str, value: object) -> None:
        """Replace a value with its resolved form."""
        self._values[name] = value

    def placeholders(self) -> dict[str, str]:
        """Return a message for each unknown placeholder, by key. Call before `resolve_paths`."""
        return {
            name: f"{_label(given)}: {text}"
            for name, given in self._given.items()
            if (text := describe_placeholder(given.key, self[name]))
        }

    def resolve_paths(self, node_id: NodeId) -> None:
        for name, given in self._given.items():
            if given.key.is_path and self[name] is not None:
                with self.blame(name):
                    path = expand_home(self[name].replace("{node_id}", str(node_id)))
                    self.replace(
                        name, given.directory / path if given.directory else absolute_path(path)
                    )

    @contextmanager
    def blame(self, *names: str) -> Iterator[None]:
        """Prefix a `ConfigError` with the places that set these keys."""
        try:
            yield
        except ConfigError as error:
            given = [name for name in names if name in self._given]
            places = [_label(self._given[name]) for name in given]
            text = f"{'; '.join(places)}: {error}" if places else str(error)
            raise ConfigError(text) from error.__cause__

    def build(self, table: str, **more: Any) -> Any:
        """Create the config object of a table."""
        fields = {
            name: key.field.name
            for name, key in KEYS.items()
            if key.field is not None and name.startswith(f"{table}.")
        }
        try:
            return TABLES[table](**{field: self[name] for name, field in fields.items()}, **more)
        except ConfigError as error:  # each value is valid, so two of them conflict
            with self.blame(*(name for name, field in fields.items() if field in str(error))):
                raise

    def effective(self) -> tuple[Setting, ...]:
        return tuple(
            Setting(
                name,
                "********" if key.is_secret and self[name] else _plain(self[name]),
                given.place
                if (given := self._given.get(name))
                else self._derived.get(name, "default"),
            )
            for name, key in KEYS.items()
        )


def label(place: str, name: str) -> str:
    """Name a place, and the key too unless a variable or a flag spells it."""
    return place if place in (KEYS[name].variable, KEYS[name].flag) else f"{place}: {name}"


def _label(given: Given, inner: tuple[str, ...] = ()) -> str:
    while inner and inner not in given.inner_places:
        inner = inner[:-1]
    return label(given.inner_places.get(inner, given.place), given.key.name)


def _parse(given: Given) -> Any:
    key = given.key
    try:
        value = key.parse(given.value)
        if key.field is not None and key.field.validator is not None and not key.is_path:
            key.field.validator(None, key.field, value)
    except ConfigError as error:
        inner = error.inner if isinstance(error, BadValueError) else ()
        text = str(error).removeprefix(f"{key.name.rpartition('.')[2]} ")
        raise ConfigError(f"{_label(given, inner)}: {text}") from None
    return value


def _plain(value: Any) -> Any:
    if isinstance(value, Rights):
        return _plain(
            {
                name: each
                for name, each in attrs.asdict(value, recurse=False).items()
                if each is not None
            }
        )
    if isinstance(value, Mapping):
        return {str(name): _plain(each) for name, each in value.items()}
    if isinstance(value, frozenset):
        return sorted(value, key=str)
    if isinstance(value, tuple | list):
        return [_plain(each) for each in value]
    if isinstance(value, type):
        return f"{value.__module__}:{value.__name__}"
    return str(value) if isinstance(value, Path) else value
