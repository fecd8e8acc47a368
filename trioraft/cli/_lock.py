"""``trioraft lock``: runs a command while holding a `Lock`.

The lease is given up `ttl` after its last renewal was sent, and a waiter may take the lock a
quarter of `ttl` later. The command gets half of that margin to exit, and is then killed.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from .._errors import ConfigError, RaftError
from .._tasks import beside
from ..objects import LeaseLostError, Lock, LockTakenError
from ._client import open_object
from ._connect import with_advice
from ._defaults import DEFAULT_LOCKS, EXIT_BUSY, EXIT_FAILED, EXIT_LOST, TIMEOUT, TOKEN_VARIABLE
from ._output import finish, print_error
from ._process_group import StartError, run_command
from ._waiting import announced

_GRACE_SHARE: Final = 1 / 8
_CHECK_INTERVAL: Final = 2.0
_PATIENCE_MIN: Final = 3.0
"""Seconds for finding the leader, however short ``--timeout`` is."""


async def run(options: Namespace) -> int:
    words, token, status = _command_of(options), None, None
    waiting = trio.CancelScope()
    try:
        seconds = TIMEOUT
        if options.timeout is not None:
            seconds = min(TIMEOUT, max(options.timeout, _PATIENCE_MIN))
        async with (
            open_object(options, Lock, seconds=seconds, default=DEFAULT_LOCKS) as lock,
            beside(partial(_check_majority, lock, options.name, waiting)),
            lock.hold(
                options.name, ttl=options.ttl, owner=options.owner, timeout=options.timeout
            ) as token,
        ):
            waiting.cancel()
            await trio.lowlevel.checkpoint()  # do not start the command if it is too late
            status = await run_command(
                words,
                {TOKEN_VARIABLE: str(token)},
                grace=options.ttl * _GRACE_SHARE,
                stdout=sys.stderr.fileno() if options.json else None,
            )
    except LockTakenError as error:
        print_error(str(error))
        outcome, code = "timeout", EXIT_BUSY
    except LeaseLostError as error:
        ending = "was stopped" if status is None else "has exited"
        print_error(f"{error}. The command {ending}", error)
        outcome, code = "lost", EXIT_LOST
    except StartError as error:
        print_error(str(error))
        outcome, code = "failed", error.status
    except RaftError as error:
        print_error(with_advice(error), error)
        outcome, code = "failed", EXIT_FAILED
    else:
        outcome, code = "finished", status
    document = {"name": options.name, "outcome": outcome, "token": token, "status": status}
    return finish(options, document, [], code)


async def _check_majority(lock: Lock, name: str, waiting: trio.CancelScope) -> None:
    """Announce a wait for the cluster, but not one for the lock's holder. A read tells which."""
    with waiting:
        while True:
            await trio.sleep(_CHECK_INTERVAL)
            with suppress(RaftError), announced():
                await lock.holders(name)


def _command_of(options: Namespace) -> list[str]:
    """Return the words after the first ``--``. Some versions of argparse drop a later one."""
    words: list[str] = options.words
    if "--" not in options.arguments:
        return words
    typed: list[str] = options.arguments[options.arguments.index("--") + 1 :]
    if [word for word in typed if word != "--"] != [word for word in words if word != "--"]:
        raise ConfigError("put -- between the name and the command: lock NAME -- COMMAND")
    return typed
