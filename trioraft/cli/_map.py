"""The commands for a `Map`, such as ``get``, ``put`` and ``watch``."""

from __future__ import annotations

import json
import math
import os
import select
import signal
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
    EXIT_UNKNOWN,
    JSON_VERSION,
    CommandError,
    finish,
    print_error,
    print_stderr,
)
from ._values import parse_json, print_json_line, print_row, print_value, to_json
from ._waiting import announced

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


def _unchanged(options: Namespace, document: dict[str, Any], expected: int | None = None) -> int:
    """Report that the key is missing, or does not have the expected version."""
    if expected is None:
        print_error(f"there is no key {options.key!r}")
        return finish(options, document, [], EXIT_MISSING)
    print_error(f"nothing was changed: key {options.key!r} does not have version {expected}")
    return finish(options, document, [], EXIT_PROBLEM)


async def get(options: Namespace) -> int:
    async with _open(options) as store:
        with bounded(options.timeout):
            found = await store.find(options.key)
    if found is None:
        return _unchanged(options, _item(options.key, None, None))
    if not options.json:
        print_value(found[0], newline=not options.no_newline)
    return finish(options, _item(options.key, *found), [])


async def put(options: Namespace) -> int:
    key, expected = options.key, options.if_version
    if options.keep_ttl and (options.ttl or options.ephemeral or expected == 0):
        raise ConfigError("--keep-ttl excludes --ttl, --ephemeral and --if-version 0: omit one")
    if options.ephemeral and expected is not None:
        raise ConfigError("--ephemeral always overwrites the key: omit --if-version")
    value = _read_value(options)
    async with _open(options) as store:
        if options.ephemeral:
            return await _hold(options, store, value)
        with bounded(options.timeout, is_write=True):
            if options.keep_ttl:
                version = await store.replace(key, value, expected)
            elif expected is None:
                version = await store.put(key, value, options.ttl)
            else:
                version = await store.put_if(key, value, expected, options.ttl)
    document = {"key": key, "key_version": version}
    if version is not None:
        return finish(options, document, ["OK"])
    if expected == 0:
        print_error(f"nothing was changed: key {key!r} exists")
        return finish(options, document, [], EXIT_PROBLEM)
    return _unchanged(options, document, expected)


async def _hold(options: Namespace, store: Map[Any], value: Any) -> int:
    """Keep an ephemeral key until a signal arrives."""
    with (
        bounded(math.inf, is_write=True),
        trio.move_on_after(options.timeout) as late,
        announced() as notice,
    ):
        async with store.ephemeral(options.key, value, ttl=options.ttl or 10.0) as version:
            late.deadline = math.inf
            notice.cancel()
            with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
                finish(options, {"key": options.key, "key_version": version}, ["OK"])
                sys.stdout.flush()
                await anext(signals)
        return EXIT_OK
    text = f"no response within {options.timeout:g} s: if the key was stored, it will expire"
    raise CommandError(text, EXIT_UNKNOWN)


async def increment(options: Namespace) -> int:
    async with _open(options) as store:
        with bounded(options.timeout, is_write=True):
            value = await store.increment(options.key, options.by, options.ttl)
    return finish(options, {"key": options.key, "value": value}, [str(value)])


async def ttl(options: Namespace) -> int:
    async with _open(options) as store:
        with bounded(options.timeout):
            left = await store.remaining_ttl(options.key)
    seconds = None if left == math.inf else left
    document = {"key": options.key, "exists": left is not None, "ttl": seconds}
    if left is None:
        return _unchanged(options, document)
    return finish(options, document, ["never" if seconds is None else f"{seconds:.3f}"])


async def touch(options: Namespace) -> int:
    async with _open(options) as store:
        with bounded(options.timeout, is_write=True):
            is_touched = await store.touch(options.key, options.ttl, options.if_version)
    document = {"key": options.key, "touched": is_touched}
    if not is_touched:
        return _unchanged(options, document, options.if_version)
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
    if options.prefix and expected is not None:
        raise ConfigError("--if-version is for a single key: omit it, or --prefix")
    async with _open(options) as store:
        with bounded(options.timeout, is_write=True):
            if options.prefix:
                count = await store.delete_prefix(key)
                return finish(options, {"prefix": key, "count": count}, [str(count)])
            is_deleted = await store.delete(key, expected)
    document = {"key": key, "deleted": is_deleted}
    if not is_deleted and expected is not None:
        return _unchanged(options, document, expected)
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
