"""The commands for a `Map`: ``get``, ``put``, ``delete``, ``scan`` and ``watch``."""

from __future__ import annotations

import json
import math
import os
import select
import sys
from argparse import Namespace
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from itertools import count as count_from
from typing import Any, Final

import trio

from .._errors import ConfigError
from .._tasks import beside
from ..objects import Change, Map
from ._client import bounded, open_object
from ._defaults import DEFAULT_MAP
from ._output import (
    EXIT_MISSING,
    EXIT_OK,
    EXIT_PROBLEM,
    JSON_VERSION,
    finish,
    print_error,
    print_stderr,
)
from ._values import parse_json, print_json_line, print_row, print_value, to_json

_PAGE: Final = 1000
_INPUT_BYTES_MAX: Final = 256 << 20
"""Bounds an endless standard input. The group's `entry_bytes_max` is the real limit."""

_LEADER_INTERVAL: Final = 5.0
"""Seconds without a change after which `watch` checks for a leader."""

_PIPE_INTERVAL: Final = 0.25
"""Seconds between two checks whether anyone still reads the output of `watch`."""


def _open(options: Namespace) -> AbstractAsyncContextManager[Map[Any]]:
    return open_object(options, Map, seconds=options.timeout, default=DEFAULT_MAP)


def _item(key: str, value: Any, version: int | None) -> dict[str, Any]:
    return {"key": key, "value": to_json(value), "key_version": version}


async def get(options: Namespace) -> int:
    async with _open(options) as store:
        with bounded(options.timeout):
            found = await store.find(options.key)
    if found is None:
        print_error(f"there is no key {options.key!r}")
        return finish(options, _item(options.key, None, None), [], EXIT_MISSING)
    if not options.json:
        print_value(found[0], newline=not options.no_newline)
    return finish(options, _item(options.key, *found), [])


async def put(options: Namespace) -> int:
    key, value, expected = options.key, _read_value(options), options.if_version
    async with _open(options) as store:
        with bounded(options.timeout, is_write=True):
            if expected is None:
                version: int | None = await store.put(key, value, options.ttl)
            else:
                version = await store.put_if(key, value, expected, options.ttl)
    document = {"key": key, "key_version": version}
    if version is None:
        reason = f"does not have version {expected}" if expected else "exists"
        print_error(f"nothing was changed: key {key!r} {reason}")
        return finish(options, document, [], EXIT_PROBLEM)
    return finish(options, document, ["OK"])


def _read_value(options: Namespace) -> Any:
    is_given = options.value not in (None, "-")
    data = os.fsencode(options.value) if is_given else _read_input(is_asked=options.value == "-")
    if options.type == "bytes":
        return data
    if options.type == "json":
        value = parse_json(data, "the value")
        if value is None:
            raise ConfigError("a map cannot store null: it stands for a missing key")
        return value
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise ConfigError("the value is not UTF-8 text: store it with --type bytes") from None


def _read_input(*, is_asked: bool) -> bytes:
    """Read standard input. Unless `is_asked`, a forgotten VALUE must not block or erase a key."""
    is_usable = sys.stdin is not None and (is_asked or not sys.stdin.isatty())
    data = sys.stdin.buffer.read(_INPUT_BYTES_MAX + 1) if is_usable else b""
    if not data and not is_asked:
        raise ConfigError("give a VALUE, or pipe it to standard input. For an empty one, write ''")
    if len(data) > _INPUT_BYTES_MAX:
        raise ConfigError(f"standard input has more than {_INPUT_BYTES_MAX >> 20} MiB: split it")
    return data


async def delete(options: Namespace) -> int:
    key, expected = options.key, options.if_version
    async with _open(options) as store:
        with bounded(options.timeout, is_write=True):
            is_deleted = await store.delete(key, expected)
    document = {"key": key, "deleted": is_deleted}
    if not is_deleted and expected is not None:
        print_error(f"nothing was changed: key {key!r} does not have version {expected}")
        return finish(options, document, [], EXIT_PROBLEM)
    return finish(options, document, [str(int(is_deleted))])


async def scan(options: Namespace) -> int:
    """Print each page as it arrives, so that the map may be larger than memory."""
    after: str | None = options.after
    shown, limit = 0, options.limit or sys.maxsize
    async with _open(options) as store:
        if options.json:
            with bounded(options.timeout):
                version = await store.version()
            sys.stdout.write(f'{{"version": {JSON_VERSION}, "map_version": {version}, "items": [')
        while after is not None and shown < limit:
            with bounded(options.timeout):
                page, after = await store.scan(options.prefix, after, min(_PAGE, limit - shown))
            for key, value, version in page:
                if options.json:
                    item = {"key": key} if options.keys_only else _item(key, value, version)
                    sys.stdout.write(f"{',' * bool(shown)}\n  {json.dumps(item)}")
                else:
                    print_row(key, *([] if options.keys_only else [value]))
                shown += 1
            sys.stdout.flush()
    if options.json:
        sys.stdout.write(f'\n], "next": {json.dumps(after)}}}\n')
    return EXIT_OK


async def watch(options: Namespace) -> int:
    async with _open(options) as store, beside(_notice_closed_pipe):
        changes = store.watch(options.prefix, options.after)
        with bounded(options.timeout):
            after = await changes.start()
        if sys.stderr.isatty():
            print_stderr(f"watching after version {after}; Ctrl-C stops")
        for _ in range(options.limit) if options.limit else count_from():
            change = await _next_change(store, changes, options.timeout)
            event = "delete" if change.value is None else "put"
            if options.json:
                print_json_line({"event": event, **_item(change.key, change.value, change.version)})
            else:
                print_row(event, change.key, *([] if change.value is None else [change.value]))
            sys.stdout.flush()
    return EXIT_OK


async def _next_change(
    store: Map[Any], changes: AsyncIterator[Change[Any]], seconds: float
) -> Change[Any]:
    """Wait for a change. A map without a leader looks idle, so check that it has one."""
    while True:
        with trio.move_on_after(_LEADER_INTERVAL), bounded(math.inf):
            return await anext(changes)
        with bounded(seconds):
            await store.watch(after=0).start()  # unlike a query, this waits for no transaction


async def _notice_closed_pipe() -> None:
    """End ``watch | head -1`` without waiting for the next change, whose write would fail."""
    try:
        poll = select.poll()
        poll.register(sys.stdout.fileno(), select.POLLHUP)
    except (AttributeError, OSError):  # Windows, or output that is not a file
        return
    while not any(event & (select.POLLERR | select.POLLHUP) for _, event in poll.poll(0)):  # noqa: ASYNC110  # Trio cannot wait for this alone
        await trio.sleep(_PIPE_INTERVAL)
    raise BrokenPipeError
