"""Serializable values in the shell: their JSON form, and how they are read and printed.

JSON lacks three kinds of serializable values. Each is written as an object with one reserved key,
in both directions:

    {"$bytes": "aGk="}          bytes, in Base64
    {"$float": "nan"}           also "inf" and "-inf"
    {"$dict": [[1, "a"]]}       a dict with a key that is not a string, or that looks like these
"""

from __future__ import annotations

import base64
import json
import math
import sys
from collections.abc import Iterable
from typing import Any, Final

from .._errors import ConfigError, printable, repr_of
from ._output import JSON_VERSION

_TAGS: Final = ({"$bytes"}, {"$float"}, {"$dict"})


def to_json(value: Any) -> Any:
    """Return the JSON form of a serializable value. Tuples become arrays."""
    if isinstance(value, bytes):
        return {"$bytes": base64.b64encode(value).decode()}
    if isinstance(value, float) and not math.isfinite(value):
        return {"$float": str(value)}
    if isinstance(value, list | tuple):
        return [to_json(item) for item in value]
    if not isinstance(value, dict):
        return value
    if all(isinstance(key, str) for key in value) and value.keys() not in _TAGS:
        return {key: to_json(item) for key, item in value.items()}
    return {"$dict": [[to_json(key), to_json(item)] for key, item in value.items()]}


def parse_json(text: str | bytes, what: str) -> Any:
    """Parse the JSON form of a value.

    Raises:
        ConfigError: it is malformed. The message starts with `what`.
    """
    try:
        return json.loads(text, object_hook=_untag, parse_constant=_reject_constant)
    except (ValueError, TypeError, RecursionError) as error:
        raise ConfigError(f"{what} is not valid JSON: {error}") from None


def _untag(found: dict[str, Any]) -> Any:
    if found.keys() not in _TAGS:
        return found
    match found:
        case {"$bytes": str(text)}:
            return base64.b64decode(text, validate=True)
        case {"$float": "nan" | "inf" | "-inf" as text}:
            return float(text)
        case {"$dict": list(pairs)} if all(isinstance(pair, list) for pair in pairs):
            return dict(pairs)
    raise ValueError(f"{repr_of(found)} is malformed")


def _reject_constant(name: str) -> None:
    raise ValueError(f'write {name} as {{"$float": "{float(name)}"}}')


def parse_arguments(words: Iterable[str]) -> tuple[list[Any], dict[str, Any]]:
    """Split words into values and ``NAME=VALUE`` pairs, and read each value as JSON or text.

    Raises:
        ConfigError: a value is malformed, or a name is repeated.
    """
    positional, named = list[Any](), dict[str, Any]()
    for word in words:
        name, equals, text = word.partition("=")
        if not (equals and name.isidentifier()):
            positional.append(_parse_argument(word, f"argument {len(positional) + 1}"))
        elif name in named:
            raise ConfigError(f"argument {name!r} is given twice")
        else:
            named[name] = _parse_argument(text, f"argument {name!r}")
    return positional, named


def _parse_argument(text: str, what: str) -> Any:
    """Read an argument as JSON if it is JSON, and otherwise as text.

    Raises:
        ConfigError: it starts like a JSON object, array or string, but is malformed.
    """
    try:
        return parse_json(text, what)
    except ConfigError as error:
        if text.lstrip().startswith(("{", "[", '"')):
            raise ConfigError(f"{error}. To pass it as text, write it as a JSON string") from None
        return text


def as_text(value: Any) -> str | bytes:
    """Return text and bytes unchanged, and any other value as JSON."""
    if isinstance(value, str | bytes):
        return value
    return json.dumps(to_json(value), ensure_ascii=False)


def print_value(value: Any, *, newline: bool = True) -> None:
    """Print a single value. In a pipe, bytes are not followed by a newline."""
    text = as_text(value)
    if sys.stdout.isatty():
        _write("\n".join(map(printable, _decoded(text).split("\n"))) + "\n" * newline)
    else:
        _write(text + "\n" * newline if isinstance(text, str) else text)


def print_row(*values: Any) -> None:
    """Print values on one line, separated by tabs. Only a terminal gets escapes."""
    texts = [as_text(value) for value in values]
    if sys.stdout.isatty():
        _write("\t".join(printable(_decoded(text)) for text in texts) + "\n")
    else:
        _write(b"\t".join(t.encode() if isinstance(t, str) else t for t in texts) + b"\n")


def print_json_line(document: dict[str, Any]) -> None:
    """Print one document of a stream."""
    _write(json.dumps({"version": JSON_VERSION, **document}) + "\n")


def _decoded(text: str | bytes) -> str:
    return text if isinstance(text, str) else text.decode(errors="backslashreplace")


def _write(data: str | bytes) -> None:
    """Write UTF-8 to a pipe whatever the locale is, and without translating line ends."""
    out = sys.stdout
    if not hasattr(out, "buffer"):  # an embedding program has redirected it
        out.write(_decoded(data))
        return
    if isinstance(data, str):
        data = data.encode(out.encoding if out.isatty() else "utf-8", "backslashreplace")
    rest = memoryview(data)
    while rest:  # with `python -u`, a write may be partial
        rest = rest[out.buffer.write(rest) :]
