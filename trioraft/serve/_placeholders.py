"""Finds placeholders that nothing expands, and that would otherwise be used as names."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from ._keys import Key

_BRACKETED: Final = r"\$\{[^{}]*\}|\$\(\w+\)|\{\{[^{}]*\}\}"
_PLACEHOLDER: Final = re.compile(_BRACKETED + r"|\$[A-Za-z_]\w*|\{[A-Za-z_][\w.-]*\}")


def describe_placeholder(key: Key, value: Any) -> str | None:
    """Return a complaint about the first placeholder in a parsed value, if it has one."""
    if key.is_secret:  # a random token may contain any character, and must not be quoted
        if not (value and re.fullmatch(_BRACKETED, value)):
            return None
        return f"it is a placeholder, which is not expanded: set {key.variable} to the value"
    parts = value.values() if isinstance(value, Mapping) else value
    for text in parts if isinstance(value, Mapping | tuple) else [value]:
        for found in _PLACEHOLDER.findall(text) if isinstance(text, str) else ():
            if not (key.is_path and found == "{node_id}"):
                return (
                    f"{found} is not expanded (only {{node_id}} is, in paths): write the value"
                    f" itself, or set {key.variable} to it"
                )
    return None


def is_on_disk(value: object) -> bool:
    """Whether this is a path, and all its parts that look like placeholders exist as written."""
    return isinstance(value, Path) and all(
        os.path.lexists(each) for each in (value, *value.parents) if re.search("[${]", each.name)
    )
