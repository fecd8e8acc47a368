"""Types and actions for command-line arguments. Ambiguous input is rejected."""

from __future__ import annotations

import argparse
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from .._errors import ConfigError
from .._paths import expand_home
from .._types import GroupId, NodeId
from ..serve import duration, or_off, size
from ._defaults import NO_QUOTA

_BETWEEN_PAIRS: Final = re.compile(r"[,;\s]+(?=\d+=)")
_GROUP_ID: Final = re.compile(r"(?:id:)?([0-9]{1,640})")  # `int` accepts at least 640 digits
_ESCAPED_NAME: Final = re.compile(r"name:((?:name:)*(?:id:)?\d+)")


def path_text(text: str) -> str:
    """Read a path and expand ``~``. It stays relative, so that output shows it as it was typed."""
    try:
        return expand_home(text, "this")
    except ConfigError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def path(text: str) -> Path:
    return Path(path_text(text))


def count(text: str) -> int:
    with suppress(ValueError):
        if (number := int(text)) >= 0:
            return number
    raise argparse.ArgumentTypeError(f"{text!r} is not an integer of 0 or more")


def _duration(text: str) -> float:
    """Read a number of seconds, or a duration as in a configuration file."""
    with suppress(ValueError):
        return float(text)
    return duration(text)


def seconds(text: str) -> float:
    with suppress(ConfigError):
        if 0 <= (number := _duration(text)) <= 86400:
            return number
    raise argparse.ArgumentTypeError(f"{text!r} is not a duration from 0 to 86400 seconds")


def timeout(text: str, *, shortest: float = 0.001, longest: float = 86400) -> float:
    with suppress(ConfigError):
        if shortest <= (number := _duration(text)) <= longest:
            return number
    raise argparse.ArgumentTypeError(
        f"{text!r} is not a number of seconds from {shortest:g} to {longest:.0f}"
    )


def utf8(text: str) -> str:
    """Reject an argument that Python could not decode."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise argparse.ArgumentTypeError(f"{text!r} is not UTF-8 text") from None
    return text


def id_or_name(text: str) -> GroupId | str:
    """Parse a group: ``7`` and ``id:7`` are ids, and ``orders`` and ``name:7`` are names.

    ``name:`` is a prefix only before text that needs it, because names may contain colons.
    """
    if found := _GROUP_ID.fullmatch(text):
        return int(found[1])
    return found[1] if (found := _ESCAPED_NAME.fullmatch(text)) else text


def loose_id(name: str) -> GroupId | None:
    """Return the id in a spelling such as ``1_000``, which counts if no group has that name."""
    with suppress(ValueError):
        return None if name.isascii() and name.isdecimal() else int(name)
    return None


def quota_size(text: str) -> int | str:
    """Read a size as in a configuration file. The words for no limit become `NO_QUOTA`."""
    try:
        limit: int | None = or_off(size)(text)
        if limit is not None and not 1 <= limit < 1 << 63:
            raise ConfigError("it must be from 1 byte to 8 EiB")
    except ConfigError as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not a size, or off: {error}") from None
    return NO_QUOTA if limit is None else limit


def node_ids(text: str) -> list[NodeId]:
    """Parse ``1,2,4``. An empty string is an empty list."""
    try:
        return [int(part) for part in text.split(",")] if text else []
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a list of node ids, such as 1,2,4"
        ) from None


def pairs(text: str) -> list[tuple[NodeId, str]]:
    """Read ``NODE=VALUE``, or several of them separated by commas."""
    found = []
    for part in _BETWEEN_PAIRS.split(text):
        number, _, value = part.partition("=")
        if not value or not number.isdecimal() or not 1 <= int(number) < 1 << 32:
            raise argparse.ArgumentTypeError(
                f"{part!r} is not NODE=..., such as 4=10.0.0.4:5001 or 4=data-4"
            )
        found.append((int(number), value))
    return found


def new_directories(text: str) -> list[tuple[NodeId, str]]:
    """Read ``NODE=DIR`` as `pairs` does."""
    found = [(node_id, path_text(value)) for node_id, value in pairs(text)]
    for _, directory in found:
        # A mistyped list such as "1=a,b" or "1=a, 2=b" must not become the name of a directory.
        for each in (Path(directory), *Path(directory).parents):
            if "," in each.name and not os.path.lexists(each):
                raise argparse.ArgumentTypeError(
                    f"{directory!r} has a comma: write a list as 1=a,2=b, or create the directory"
                    " first if that is really its name"
                )
    return found


class PerNode(argparse.Action):
    """Collects the node ids or pairs of all uses of an option. A node may appear only once."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        items = list(getattr(namespace, self.dest) or ())
        for group in values if self.nargs else [values]:
            items += group
        seen = set[NodeId]()
        for item in items:
            node_id = item[0] if isinstance(item, tuple) else item
            if node_id in seen:
                what = "node and each directory" if self.metavar == "NODE=DIR" else "node"
                text = f"node {node_id} appears twice: name each {what} once"
                raise argparse.ArgumentError(self, text)
            seen.add(node_id)
        setattr(namespace, self.dest, items)


class Once(argparse.Action):
    """For an option without a default that users may mistake for one that can be repeated. argparse
    would keep the last value only.
    """

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        if getattr(namespace, self.dest) not in (None, values):
            raise argparse.ArgumentError(self, "takes one value: run the command once for each")
        setattr(namespace, self.dest, values)
