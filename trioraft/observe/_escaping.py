"""Escapes control characters in our log records, and puts group names into those of nodes.

Records quote text from applications and peers: exception messages, and the names of groups and
classes. Unescaped, such text could drive an operator's terminal or forge log lines. A filter on
each of our loggers covers every call site. Records that need no change are left untouched, and
`exc_info` always keeps the original exception.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from traceback import TracebackException, format_exception
from typing import Any, Final

from .._errors import printable
from ._naming import name_record

LOGGERS: Final = ("bridge", "client", "node", "storage", "transport", "web")
"""Our loggers below ``trioraft``. Each needs the filter: filters are not inherited."""

_OF_NODES: Final = frozenset({"trioraft.node", "trioraft.storage", "trioraft.transport"})
"""The loggers whose records get group names. A client may be using another cluster."""


def escape_logs() -> None:
    """Add the filter to all of our loggers."""
    for name in LOGGERS:
        logging.getLogger(f"trioraft.{name}").addFilter(_escape)


def _escape(record: logging.LogRecord) -> bool:
    # A broken `__str__` must not raise into the caller. The handler will report the same error.
    with suppress(Exception):
        message = record.getMessage()
        named = name_record(record, message) if record.name in _OF_NODES else message
        if (escaped := printable(named)) != message:
            record.msg, record.args = escaped, ()
        error = record.exc_info[1] if record.exc_info else None
        if error is not None:
            text = _escaped_traceback(error)
            if text != "".join(format_exception(error)):
                record.exc_text = text.removesuffix("\n")  # formatters use this if it is set
    return True


def _escaped_traceback(error: BaseException) -> str:
    """Format a traceback, escaping all line breaks except those of the traceback's layout."""
    whole = TracebackException.from_exception(error, compact=True)
    parts: list[Any] = [whole]
    while parts:
        part = parts.pop()
        part.format_exception_only = partial(_escaped_message, part.format_exception_only)
        if isinstance(part.__notes__, list):
            part.__notes__ = [printable(str(note)) for note in part.__notes__]
        parts += filter(None, [part.__cause__, part.__context__, *(part.exceptions or ())])
    return "\n".join(map(printable, "".join(whole.format()).split("\n")))


def _escaped_message(lines: Callable[..., Iterator[str]], **options: object) -> Iterator[str]:
    for line in lines(**options):
        yield printable(line.removesuffix("\n")) + "\n"
