"""``trioraft ok-to-stop``: checks that no group would lose its majority without a node."""

from __future__ import annotations

from argparse import Namespace
from typing import Any, Final

import trio

from .._errors import BusyError, OutcomeUnknownError, TransportError, UnknownMethodError
from ._client import bounded
from ._connect import connect
from ._output import EXIT_OK, EXIT_PROBLEM, EXIT_UNUSABLE, finish, print_stderr, table

_POLL_SECONDS: Final = 1.0

_CHECK_SECONDS: Final = 30.0
"""The limit for one check, in which the node asks its peers twice."""

_TRANSIENT: Final = ("away", "closed", "timeout")
"""Kinds of `TransportError`."""

_SHOWN: Final = 10

_HEADINGS: Final = {
    "would_lose": "would lose the majority",
    "unknown": "cannot be checked",
    "never_tolerate": "never tolerate a loss; `trioraft resize-group` adds replicas",
    "without_majority": "have no majority, whether or not the node runs",
}

_EXIT_CODES: Final = {"yes": EXIT_OK, "no": EXIT_PROBLEM}


async def ok_to_stop(options: Namespace) -> int:
    deadline, told = trio.current_time() + options.timeout * options.wait, ""
    while True:
        try:
            report = await _check(options)
        except (TransportError, BusyError, OutcomeUnknownError) as error:
            # The node that is asked may be restarting too. Other kinds need the operator.
            is_lasting = isinstance(error, TransportError) and error.kind not in _TRANSIENT
            if is_lasting or trio.current_time() >= deadline:
                raise
            text = str(error)
        else:
            if report["answer"] == "yes" or trio.current_time() >= deadline:
                code = _EXIT_CODES.get(report["answer"], EXIT_UNUSABLE)
                return finish(options, report, _lines(report), code)
            text = report["text"]
        if text != told and not options.json:
            print_stderr(f"waiting: {text}")
        told = text
        await trio.sleep_until(min(deadline, trio.current_time() + _POLL_SECONDS))


async def _check(options: Namespace) -> dict[str, Any]:
    async with connect(options) as connection:
        with bounded(_CHECK_SECONDS):
            try:
                report: dict[str, Any] = await connection.call("ok-to-stop", options.stopped)
            except UnknownMethodError as error:
                raise UnknownMethodError(
                    f"node {connection.node_id} runs a release without ok-to-stop: check that"
                    " /health/ready passes on all other nodes instead",
                    "ok-to-stop",
                ) from error
    return report


def _lines(report: dict[str, Any]) -> list[str]:
    lines = [f"{report['answer']}: {report['text']}"]
    for key, heading in _HEADINGS.items():
        if count := report["counts"][key]:
            rows = [(row["name"] or row["group"], row["text"]) for row in report[key][:_SHOWN]]
            lines += ["", f"groups that {heading}: {count:,}", *table(("group", "reason"), rows)]
    return lines
