"""Output for all commands: text, or one JSON document with ``--json``.

A command ends with `finish`, which prints its result and returns the exit code. Failures are raised
as exceptions; `main` prints them and chooses the exit code.
"""

from __future__ import annotations

import json
import sys
from argparse import Namespace
from collections.abc import Collection, Iterable, Sequence
from contextvars import ContextVar
from typing import Any, Final

from .._errors import RaftError, printable
from .._types import DIRECTORY, EntryId, GroupId, NodeId

EXIT_OK, EXIT_PROBLEM, EXIT_UNUSABLE = 0, 1, 2
"""Exit codes: success; a problem was found or the request was rejected; a usage error, or something
could not be read or reached.
"""

EXIT_MISSING, EXIT_UNKNOWN = 3, 4
"""The key does not exist; a write may or may not have been applied."""

NONE: Final = "-"

JSON_VERSION: Final = 1
"""Incremented when a field is removed or changes its meaning, but not when one is added."""

errors_as_json: Final = ContextVar("errors_as_json", default=False)
"""Whether the running command has ``--json``."""


class RefusedError(RaftError):
    """The command declined to act. The message says why, and what to do."""


class CommandError(RaftError):
    """A failure with a specific exit code. `cause` is the library's error, if there was one."""

    def __init__(self, text: str, code: int, cause: RaftError | None = None) -> None:
        super().__init__(text)
        self.cause: Final = cause
        self.code: Final = code


class _Progress:
    """A progress line on standard error, if that is a terminal. Any other output erases it."""

    _width = 0
    latest = ""
    """The last text, even if it was not shown."""

    def __call__(self, path: str, bytes_read: int) -> None:
        self.show(f"{size(bytes_read)} read; {path}")

    def show(self, text: str) -> None:
        self.latest = text
        if sys.stderr.isatty():
            text = printable(text)[-100:]
            sys.stderr.write("\r" + text.ljust(self._width))
            sys.stderr.flush()
            self._width = len(text)

    def clear(self) -> None:
        if self._width:
            sys.stderr.write("\r" + " " * self._width + "\r")
            self._width = 0


progress: Final = _Progress()


def print_line(text: str = "") -> None:
    """Print one line. Control characters are escaped, line breaks included."""
    progress.clear()
    encoding = sys.stdout.encoding or "utf-8"  # what it lacks is escaped, as on standard error
    sys.stdout.write(printable(text).encode(encoding, "backslashreplace").decode(encoding) + "\n")


def print_stderr(text: str) -> None:
    """Print one line to standard error, escaped as by `print_line`."""
    progress.clear()
    sys.stderr.write(printable(text) + "\n")


def print_error(text: str, cause: Exception | None = None) -> None:
    """Print an error to standard error: as text, or as one line of JSON with ``--json``."""
    if not errors_as_json.get():
        print_stderr(f"trioraft: {text}")
        return
    # Only the library's public classes have names that a script can rely on.
    names = (kind.__name__ for kind in type(cause).__mro__ if issubclass(kind, RaftError))
    name = next((each for each in names if hasattr(sys.modules["trioraft"], each)), None)
    print_stderr(json.dumps({"version": JSON_VERSION, "error": {"class": name, "text": text}}))


def finish(
    options: Namespace, document: dict[str, Any], lines: Iterable[str], code: int = EXIT_OK
) -> int:
    """Print a command's result as JSON or as text, and return `code`."""
    if options.json:
        # JSON has its own escapes, and is printable ASCII here, so `print_line` changes no value.
        lines = json.dumps({"version": JSON_VERSION, **document}, indent=2).splitlines()
    for line in lines:
        print_line(line)
    return code


def position(at: EntryId) -> dict[str, int]:
    """Return the JSON form of a log position."""
    return {"index": at.index, "term": at.term}


# --- formatting -----------------------------------------------------------------------------------


def listed(items: Sequence[object]) -> str:
    """Format items as ``1, 2 and 4``."""
    *others, last = map(str, items) if items else ["none"]
    return f"{', '.join(others)} and {last}" if others else last


def nodes(node_ids: Collection[NodeId]) -> str:
    """Format node ids as ``nodes 1, 2 and 4``."""
    return f"node{'s' if len(node_ids) > 1 else ''} {listed(sorted(node_ids))}"


def label(group: GroupId | str, name: str | None) -> str:
    return f"group {name or group!r}"


def label_of(row: dict[str, Any]) -> str:
    """Return how a sentence refers to the group of a report."""
    if row["group"] == DIRECTORY:
        return "the group directory"
    return label(row["group"], row.get("name"))


def counted(count: int, what: str, plural: str | None = None) -> str:
    return f"{count:,} {what if count == 1 else plural or what + 's'}"


def duration(seconds: float) -> str:
    """Format a duration."""
    if seconds < 0.1:
        return f"{seconds * 1000:.1f} ms"
    if seconds < 10:
        return f"{seconds:.2g} s"
    for unit, name in ((86400, "day"), (3600, "hour"), (60, "minute")):
        if seconds >= 2 * unit:
            return counted(int(seconds / unit), name)
    return f"{seconds:.0f} s"


def size(count: int) -> str:
    """Format a number of bytes with a binary unit."""
    if count < 1024:
        return f"{count} B"
    power = min((count.bit_length() - 1) // 10, 3)
    return f"{count / 1024**power:.1f} {' KMG'[power]}iB"


def table(
    head: Sequence[str], rows: Sequence[Sequence[object]], *, indent: str = "  "
) -> list[str]:
    """Return lines with aligned columns. Columns of numbers are aligned to the right."""
    columns = []
    for title, *cells in zip(head, *rows, strict=True):
        texts = [title, *(printable(str(cell)) for cell in cells)]
        width = max(map(len, texts))
        is_number = bool(cells) and all(isinstance(cell, int) for cell in cells)
        columns.append([text.rjust(width) if is_number else text.ljust(width) for text in texts])
    return [(indent + "  ".join(line)).rstrip() for line in zip(*columns, strict=True)]


def confirm(question: str) -> bool:
    """Ask the operator for confirmation.

    Raises:
        RefusedError: standard input is not a terminal.
    """
    if not sys.stdin.isatty():
        raise RefusedError(
            "nothing was changed: there is no terminal for confirmation, so pass --yes"
        )
    progress.clear()
    sys.stderr.write(f"{question} [y/N] ")
    sys.stderr.flush()
    return sys.stdin.readline().strip().lower() in ("y", "yes")
