"""Replaces the ids of named groups by their names, in text for operators.

Most layers know only a group's id, and some messages are replicated or stored, so they must not
depend on what the local directory replica knows. Messages therefore say ``group 1000000000007``,
and get the name where they are shown: in events, log records and reports. Ids of named groups have
a range of their own, so no numbered group is mistaken for one.

Names are users' text. In prose a name is a Python string literal, and in a command it is quoted for
a POSIX shell. The status page relies on both to find the commands in a text.
"""

from __future__ import annotations

import logging
import re
import shlex
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeAlias

from .._types import DIRECTORY, GroupId

NameOf: TypeAlias = Callable[[GroupId], str | None]

_ID: Final = r"1[0-9]{12}(?![0-9])"
"""Matches `PLACED_IDS`."""

_ANY_ID: Final = re.compile(_ID)
_PARTS: Final = re.compile(
    # A string literal may be a name that looks like any of the other parts.
    r"""(?<!\w)(?:'(?:[^'\\]|\\.){0,400}'|"(?:[^"\\]|\\.){0,400}")"""
    r"|(?P<command>`trioraft [^`]{0,2000}`)"
    rf"|\b(?P<word>[Gg]roup) g?(?P<id>{_ID})(?:\.(?P<incarnation>[0-9]+))?"
)
_ARGUMENTS: Final = re.compile(rf"""'[^']*'|"[^"]*"|(?<= )(?P<id>{_ID})(?=[ `])""")

_LOOKS_LIKE_ID: Final = re.compile(r"(?:name:)*(?:id:)?\d+")
"""The command line needs the prefix ``name:`` for these names."""

_TEXT_KEYS: Final = frozenset({"title", "text", "error", "warnings"})


def with_names(text: str, name_of: NameOf) -> str:
    """Replace the ids in ``group ID`` and in ``trioraft`` commands. Unknown ids stay.

    The function is idempotent.
    """

    def argument(found: re.Match[str]) -> str:
        if found["id"] is None:
            return found[0]
        return group_word(int(found["id"]), name_of(int(found["id"])))

    def part(found: re.Match[str]) -> str:
        if found["command"] is not None:
            return _ARGUMENTS.sub(argument, found[0])
        if found["id"] is None:
            return found[0]
        if (group_id := int(found["id"])) == DIRECTORY:  # a named group can have its name
            label = "The group directory" if found["word"] == "Group" else "the group directory"
        elif (name := name_of(group_id)) is not None:
            label = f"{found['word']} {name!r}"
        else:
            return found[0]
        return f"{label} (incarnation {found['incarnation']})" if found["incarnation"] else label

    return _PARTS.sub(part, text) if _ANY_ID.search(text) else text


def group_word(group_id: GroupId, name: str | None, *, named_only: bool = False) -> str:
    """Return the shell word that selects a group: its name if that is safe, or else its id.

    Args:
        named_only: the command takes only named groups, so it reads a bare number as a name. These
            are ``delete-group`` and ``resize-group``.
    """
    if (
        name is None
        or group_id == DIRECTORY  # a named group can have its name
        or name.startswith("-")  # an option
        or "`" in name  # it would end the command in a message
        or _ANY_ID.search(name)  # a later `with_names` must never change a quoted word
    ):
        return f"id:{group_id}" if named_only else str(group_id)
    needs_prefix = not named_only and _LOOKS_LIKE_ID.fullmatch(name)
    return shlex.quote(f"name:{name}" if needs_prefix else name)


def report_with_names(value: Any, name_of: NameOf, *, is_text: bool = False) -> Any:
    """Return a copy of a JSON report, with `with_names` applied to its messages."""
    if isinstance(value, dict):
        return {
            key: report_with_names(each, name_of, is_text=key in _TEXT_KEYS)
            for key, each in value.items()
        }
    if isinstance(value, list):
        return [report_with_names(each, name_of, is_text=is_text) for each in value]
    return with_names(value, name_of) if is_text and isinstance(value, str) else value


_nodes: Final[dict[object, tuple[str, NameOf]]] = {}
"""The cluster id and the names of each node in this process."""


_nameless: Final = deque[tuple[str, int, str]](maxlen=256)
"""The logger, level and message of recent warnings and errors with an id that had no name."""


@contextmanager
def names_in_logs(cluster_id: str, name_of: NameOf) -> Iterator[None]:
    """Let log records use a node's names."""
    _nodes[key := object()] = cluster_id, name_of
    _nameless.clear()  # they may be from another cluster
    try:
        yield
    finally:
        del _nodes[key]
        _nameless.clear()


def name_record(record: logging.LogRecord, message: str) -> str:
    """Return a record's message with names. Thread-safe."""
    named = with_names(message, _name_in_process)
    if record.levelno >= logging.WARNING and with_names(named, lambda _: "any") != named:
        _nameless.append((record.name, record.levelno, named))
    return named


def repeat_with_names() -> None:
    """Log warnings and errors again if their groups' names have become known.

    A starting node opens groups, and reports their failures, before it has loaded the directory.
    That can take long or never end, so those records are not held back.
    """
    with suppress(IndexError):  # a node in another thread took the rest
        for _ in range(len(_nameless)):
            logger, level, message = waiting = _nameless.popleft()
            if (named := with_names(message, _name_in_process)) == message:
                _nameless.append(waiting)
            else:
                logging.getLogger(logger).log(level, "%s (logged earlier with an id)", named)


def _name_in_process(group_id: GroupId) -> str | None:
    """Return a group's name for a log record, which does not say which node wrote it. Thread-safe.

    All clusters use the same ids, so there is no name unless this process's nodes agree.
    """
    nodes = list(_nodes.copy().values())
    names = {name_of(group_id) for _, name_of in nodes} - {None}
    return names.pop() if len(names) == len({cluster for cluster, _ in nodes}) == 1 else None
