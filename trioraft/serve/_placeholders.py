"""Finds placeholders that nothing expands, and that would otherwise be used as names."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from ..manager import Rights
from ._keys import Key

_BRACKETED: Final = r"\$\{[^{}]*\}|\$\(\w+\)|\{\{[^{}]*\}\}"
_PLACEHOLDER: Final = re.compile(_BRACKETED + r"|\$[A-Za-z_]\w*|\{[A-Za-z_][\w.-]*\}")


def describe_placeholder(key: Key, value: Any) -> str | None:
    """Return a complaint about the first placeholder in a parsed value, if it has one."""
    if key.is_secret:  # a random token may contain any character, and must not be quoted
        if not (value and re.fullmatch(_BRACKETED, value)):
            return None
        return f"it is a placeholder, which is not expanded: set {key.variable} to the value"
    for text in _texts(value):
        for found in _PLACEHOLDER.findall(text):
            if not (key.is_path and found == "{node_id}"):
                # The variable for clients cannot list their groups.
                other = "" if key.name == "clients" else f", or set {key.variable} to it"
                return (
                    f"{found} is not expanded (only {{node_id}} is, in paths): write the value"
                    f" itself{other}"
                )
    return None


def _texts(value: object) -> Iterator[str]:
    """Yield all strings in a parsed value, including the keys of tables."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Rights):
        yield from _texts(sorted(value.groups or (), key=str))
    elif isinstance(value, Mapping | tuple | list):
        for each in value.items() if isinstance(value, Mapping) else value:
            yield from _texts(each)


def is_on_disk(value: object) -> bool:
    """Whether this is a path, and all its parts that look like placeholders exist as written."""
    return isinstance(value, Path) and all(
        os.path.lexists(each) for each in (value, *value.parents) if re.search("[${]", each.name)
    )
