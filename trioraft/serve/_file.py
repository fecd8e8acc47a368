"""Reads a TOML file as editors save it, and finds the line of each key."""

from __future__ import annotations

import codecs
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, TypeAlias

from .._errors import ConfigError

KeyPath: TypeAlias = tuple[str, ...]

BYTES_MAX: Final = 256 << 10

# NB: the little-endian mark of UTF-32 starts with that of UTF-16.
_MARKS: Final = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)

_ADVICE: Final = (
    ("[\u2018\u2019\u201c\u201d]", 'use straight quotes (")'),
    (r"[^\S \t]|[\u200b\ufeff]", "replace the non-breaking or invisible character"),
    (r'"[^"]*\\', "put text with backslashes in single quotes"),
    (r"^\s*```", "remove the Markdown fence"),
    (r"^\s*(;|//)", "a comment starts with #"),
    (r"^\s*[\w.-]+\s*:", "TOML has `key = value`, not `key: value`"),
    (r"=\s*(?!true|false|[\d_.]+\s*(#|$))[^\s\"'\[{]", 'put text in quotes, as in "5s"'),
)
"""Patterns for a line with a syntax error, and what to do about each."""


def read_text(path: Path) -> str:
    """Return the text of a small file in UTF-8, or in UTF-16 or UTF-32 with a byte order mark.

    Raises:
        ConfigError: it is unreadable, too large or in another encoding.
    """
    try:
        with path.open("rb") as file:
            data = file.read(BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    if len(data) > BYTES_MAX:
        raise ConfigError(f"{path} is larger than {BYTES_MAX >> 10} KiB: is it the right file?")
    encoding = next((name for mark, name in _MARKS if data.startswith(mark)), "utf-8")
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data[: error.start].count(b"\n") + 1
        raise ConfigError(
            f"{path}:{line}: not valid {encoding.upper()}: save it as UTF-8"
        ) from None
    if "\0" in text:
        raise ConfigError(
            f"{path} is binary, or UTF-16 without a byte order mark: save it as UTF-8"
        )
    return re.sub(r"\r+\n?(?<=\n)|\r", "\n", text.lstrip("\ufeff").removesuffix("\x1a"))


def read_toml(path: Path) -> tuple[dict[str, Any], dict[KeyPath, int]]:
    """Return the document in a file, and the line at which each key first appears.

    Raises:
        ConfigError: as `read_text`, or the file is not TOML.
    """
    text = read_text(path)
    try:
        return tomllib.loads(text), _lines_of_keys(text)
    except RecursionError:
        raise ConfigError(f"{path}: not valid TOML: the values are nested too deeply") from None
    except ValueError as error:
        raise _syntax_error(path, text, str(error)) from None


def _syntax_error(path: Path, text: str, message: str) -> ConfigError:
    # NB: the line itself is not quoted, because it may hold a token.
    lines = text.split("\n")
    found = re.search(r"\(at line (\d+), column \d+\)", message)
    number = int(found[1]) if found else len(text.rstrip().split("\n"))
    reason = message.partition(" (at ")[0]
    if reason.startswith(("Cannot overwrite", "Cannot declare", "Duplicate")):
        advice = "; this key or table is already defined"
    else:
        line = lines[number - 1]
        advice = next((f"; {what}" for pattern, what in _ADVICE if re.search(pattern, line)), "")
    return ConfigError(f"{path}:{number}: not valid TOML: {reason}{advice}")


def _lines_of_keys(text: str) -> dict[KeyPath, int]:
    """Parse a valid document one statement at a time, since `tomllib` keeps no positions."""
    lines = dict[KeyPath, int]()
    header, statement, start = "", "", 1
    for number, line in enumerate(text.split("\n"), 1):
        may_end = not statement or any(mark in line for mark in ("]", "}", '"""', "'''"))
        statement += line + "\n"
        if not may_end:
            continue
        is_header = statement.lstrip().startswith("[")
        try:
            parsed = tomllib.loads(statement if is_header else header + statement)
        except tomllib.TOMLDecodeError:
            continue  # the value continues on the next line
        for key in _paths(parsed):
            lines.setdefault(key, start)
        header, statement, start = statement if is_header else header, "", number + 1
    return lines


def _paths(table: dict[str, Any]) -> Iterator[KeyPath]:
    for name, value in table.items():
        yield (name,)
        if isinstance(value, dict):
            yield from ((name, *inner) for inner in _paths(value))
