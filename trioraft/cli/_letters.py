"""``trioraft dead-letters``: lists, retries and drops the timers and messages that have failed."""

from __future__ import annotations

import json
from argparse import Namespace
from collections.abc import Iterator
from datetime import UTC, datetime
from math import inf
from typing import Any, Final

import attrs

from .._errors import ConfigError
from ..client import DeadLetter, GroupLetters, describe_started, letters_of
from ._client import bounded
from ._connect import Report, open_cluster, open_nodes
from ._doubts import ExchangeInspector
from ._output import EXIT_OK, EXIT_PROBLEM, counted, finish, label, listed, print_stderr
from ._pending import describe_letters
from ._values import to_json
from ._waiting import announced

_SHOWN_MAX: Final = 200
"""The most characters of an argument in the text output."""
_IDS_SHOWN: Final = 20

_KEPT: Final = {
    "unknown": "the group has no such dead letter",
    "full": "the backlog is full. Run this again when `trioraft explain` shows that it has room",
}


async def run(options: Namespace) -> int:
    if options.action is None and options.all:
        raise ConfigError("--all needs a group and an action: dead-letters GROUP retry --all")
    if options.action is not None and options.all == bool(options.ids):
        raise ConfigError(f"name the ids to {options.action}, or pass --all")
    if (options.group is None or options.action) and (options.after or options.limit is not None):
        raise ConfigError("--after and --limit apply only to the list of one group")
    if options.group is None:
        return await _list_groups(options)
    async with open_cluster(options, patience=options.timeout) as cluster:
        letters = letters_of(cluster, options.group)
        # `patience` limits each request.
        with announced(), bounded(inf, is_write=options.action is not None):
            return await (_resolve if options.action else _list_letters)(options, letters)


async def _list_groups(options: Namespace) -> int:
    async with open_nodes(options) as cluster:
        inspector = ExchangeInspector(cluster, options.timeout)
        await inspector.begin()
    keys = "group", "name", "dead_letters", "dropped"
    rows = [{key: row[key] for key in keys} for row in inspector.rows if row.get("dead_letters")]
    lines = [f"{label(row['group'], row['name'])}: {describe_letters(row)}" for row in rows] or [
        "there are no dead letters"
        + " in the groups that were examined" * (not inspector.is_complete)
    ]
    code = EXIT_OK if inspector.is_complete and not rows else EXIT_PROBLEM
    return finish(
        options, {"groups": rows, **inspector.gaps()}, [*lines, *inspector.gap_lines()], code
    )


async def _list_letters(options: Namespace, letters: GroupLetters) -> int:
    found = await letters.read(options.after, options.limit)
    document = {"group": letters.group_id, "letters": [*map(_document, found)]}
    lines = (line for each in found for line in _lines(each))
    later = f" after {options.after}" * bool(options.after)
    nothing = f"{label(options.group, None)} has no dead letters{later}"
    return finish(
        options, document, lines if found else [nothing], EXIT_PROBLEM if found else EXIT_OK
    )


def _document(letter: DeadLetter) -> Report:
    return attrs.asdict(letter, recurse=False) | {
        "args": to_json(letter.args),
        "kwargs": {name: to_json(value) for name, value in letter.kwargs.items()},
        "reason": letter.reason._asdict(),
    }


def _lines(letter: DeadLetter) -> Iterator[str]:
    what = "error handler" if letter.kind == "handler" else str(letter.kind)
    if letter.target is not None:
        what += f" to {label(letter.target, None)}"
    elif letter.name is not None:
        what += f" {letter.name!r}"
    named = (f"{name}={_shown(value)}" for name, value in letter.kwargs.items())
    time = datetime.fromtimestamp(letter.time, UTC)
    yield f"{letter.id}: {what}, failed at {time:%Y-%m-%d %H:%M:%S} UTC"
    yield f"  {letter.command}({', '.join([*map(_shown, letter.args), *named])})"
    yield f"  {letter.reason.class_name}: {letter.reason.text}"
    if letter.has_started:
        yield "  it had started, and may have left changes"


def _shown(value: Any) -> str:
    text = json.dumps(to_json(value), ensure_ascii=False)
    return text if len(text) <= _SHOWN_MAX else f"{text[:_SHOWN_MAX]}..."


async def _resolve(options: Namespace, letters: GroupLetters) -> int:
    ids, started = "all" if options.all else options.ids, list[int]()

    def warn(found: list[int]) -> None:
        started.extend(found)
        if not options.json:
            print_stderr(f"trioraft: warning: {describe_started(found)}")

    is_retry = options.action == "retry"
    outcomes = await (letters.retry(ids, warn) if is_retry else letters.drop(ids))
    done = "retried" if is_retry else "dropped"
    by_outcome = {key: [id for id in outcomes if outcomes[id] == key] for key in (done, *_KEPT)}
    lines = [f"{counted(len(by_outcome[done]), 'dead letter')} {done}"]
    for key, why in _KEPT.items():
        if kept := by_outcome[key]:
            more = [f"{len(kept) - _IDS_SHOWN:,} more"] * (len(kept) > _IDS_SHOWN)
            lines.append(f"not {done}: {listed([*kept[:_IDS_SHOWN], *more])}: {why}")
    document = {"group": letters.group_id, **by_outcome, "has_started": started}
    return finish(options, document, lines, EXIT_PROBLEM if len(lines) > 1 else EXIT_OK)
