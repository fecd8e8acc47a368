"""Resolves the configured `base_dir` to the path of the node's directory."""

from __future__ import annotations

import logging
import os
from pathlib import Path

from .._errors import ConfigError
from .._paths import StrPath, absolute_path
from ._node_directory import NODE_FILE_NAME

_log = logging.getLogger("trioraft.storage")


def locate(base_dir: StrPath) -> str:
    """Return the absolute path of a node's directory, with a leading ``~`` expanded.

    Earlier releases took ``~`` literally. A node whose data is in such a directory keeps using it,
    because starting with an empty directory would lose its log and its votes.

    Raises:
        ConfigError: the path cannot be resolved, or both the literal and the expanded path contain
            a node's data.
    """
    base_dir = os.fspath(base_dir)
    literal = f"./{base_dir}"
    if not base_dir.startswith("~") or not _has_node(literal):
        return str(absolute_path(base_dir, "base_dir"))
    found = str(absolute_path(literal, "base_dir"))
    expanded = os.path.expanduser(base_dir)  # noqa: PTH111  # `Path` raises for an unknown user
    if _has_node(expanded) and not Path(found).samefile(expanded):
        raise ConfigError(
            f"base_dir {base_dir!r} is ambiguous: both {found} and {expanded} hold the data of a"
            " node. Set base_dir to the absolute path of the right one"
        )
    _log.warning(
        "using %s, where an earlier release stored the data of base_dir %r. To use your home"
        " directory instead, stop the node and move that directory",
        found,
        base_dir,
    )
    return found


def _has_node(directory: str) -> bool:
    return os.access(Path(directory, NODE_FILE_NAME), os.F_OK)
