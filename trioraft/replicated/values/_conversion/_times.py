"""Converters for the types of `datetime`, as ISO 8601 text.

What ISO 8601 cannot express follows in brackets, in the style of RFC 9557: the key of a `ZoneInfo`
(``2030-05-17T09:30:00[Europe/Paris]``), the name of a fixed offset (``[name=CET]``), and
``[fold=1]``. A time in a `ZoneInfo` is written without its offset, because that would depend on the
host's version of the time zone database.
"""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Any, Final

from ._converter import Converter, MisfitError, checked_scalar, name_of, show
from ._scalars import Text

_ZONE: Final = r"[A-Za-z][\w+-]{0,30}(?:/[A-Za-z][\w+-]{0,30}){0,3}"
_NAME: Final = r"[^\[\]]{0,100}"
_PARTS: Final = rf"(?a)([^\[]+)(?:\[({_ZONE})\]|\[name=({_NAME})\])?(\[fold=1\])?"


class _Clock(Text):
    """`datetime` or `time`. msgspec only formats UTC, since it rounds offsets to minutes."""

    def format(self, value: Any) -> str:
        zone = value.tzinfo
        text: str
        if zone is UTC and self.kind is datetime and not value.fold:
            # Faster than `isoformat`. The length rules out any other spelling that RFC 3339 allows.
            text = Text.format(self, value)
            if len(text) == (27 if value.microsecond else 20) and text[10] == "T":
                return text[:-1] + "+00:00"
        if zone is None or zone is UTC:
            text = value.isoformat()
        elif type(zone) is timezone:
            text = value.isoformat() + _name_suffix(zone)
        elif (type(zone).__module__, type(zone).__name__) == _PYDANTIC_OFFSET:
            text = value.isoformat()
        else:
            text = f"{value.replace(tzinfo=None).isoformat()}[{_key_of(zone)}]"
        return f"{text}[fold=1]" if value.fold else text

    def parse(self, plain: Any) -> Any:
        kind: Any = self.kind
        if type(plain) is str and "[" not in plain and ":" in plain:  # the usual case
            return kind.fromisoformat(plain)
        if (parts := re.fullmatch(_PARTS, plain)) is None:
            raise ValueError
        text, key, name, fold = parts.groups()
        # `fromisoformat` would read a date as midnight, and a number as a time.
        if ":" not in text:
            raise ValueError
        value = kind.fromisoformat(text)
        if fold:
            value = value.replace(fold=1)
        if name is not None:
            return value.replace(tzinfo=timezone(value.utcoffset(), name))
        if key is None:
            return value
        zoned = value.replace(tzinfo=_load_zone(key))
        if value.tzinfo is None:
            return zoned
        # Other programs write both the offset and the zone.
        for candidate in (zoned, zoned.replace(fold=1)):
            if candidate.utcoffset() == value.utcoffset():
                return candidate
        raise MisfitError(f"the offset in {show(plain)} is not that of its time zone")


_PYDANTIC_OFFSET: Final = ("pydantic_core._pydantic_core", "TzInfo")
"""The class of the offsets that pydantic parses. They are decoded as the equal `timezone`."""


def _name_suffix(zone: timezone) -> str:
    offset, name = zone.utcoffset(None), zone.tzname(None)
    if offset.microseconds:
        raise MisfitError("a UTC offset must be a whole number of seconds")
    if name == timezone(offset).tzname(None):
        return ""
    if not re.fullmatch(_NAME, name):
        raise MisfitError("the name of a timezone must be short and contain no brackets")
    return f"[name={checked_scalar(name)}]"


def _key_of(zone: tzinfo) -> str:
    from zoneinfo import ZoneInfo  # late, to keep `import trioraft` cheap

    if type(zone) is not ZoneInfo:
        text = f"its tzinfo must be a ZoneInfo or a datetime.timezone, not {name_of(type(zone))}"
        raise MisfitError(f"{text}: convert it with astimezone()")
    # A zone that was read from a file has no key.
    if zone.key == "localtime" or not re.fullmatch(_ZONE, zone.key or ""):
        raise MisfitError("its ZoneInfo must have a key that all hosts know, like 'Europe/Paris'")
    return zone.key


def _load_zone(key: str) -> tzinfo:
    from zoneinfo import ZoneInfo  # late, to keep `import trioraft` cheap

    if key == "localtime":
        raise MisfitError("the time zone 'localtime' differs between hosts: name the zone")
    try:
        return ZoneInfo(key)
    except (KeyError, ValueError, OSError):
        text = f"this host has no time zone {key!r}: check the name, or install or upgrade tzdata"
        raise MisfitError(text, is_local=True) from None


TIME_CONVERTERS: Final[dict[type, Converter]] = {
    datetime: _Clock(datetime, "2030-05-17T09:30:00+00:00"),
    time: _Clock(time, "09:30:00"),
    date: Text(date, "2030-05-17"),
    timedelta: Text(timedelta, "PT90S"),
}
