"""``trioraft lock``: runs a command while holding a `Lock`.

The lease is given up `ttl` after its last renewal was sent, and a waiter may take the lock a
quarter of `ttl` later. The command gets half of that margin to exit, and is then killed.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from typing import Final

import trio

from .._errors import ConfigError, RaftError
from ..objects import AcquireTimeoutError, LeaseLostError, Lock
from ._arguments import timeout, utf8
from ._client import TIMEOUT, open_object
from ._connect import with_advice
from ._output import finish, print_error
from ._parsing import Commands, add_online
from ._process_group import StartError, run_command

DEFAULT_LOCKS: Final = "locks"
TOKEN_VARIABLE: Final = "TRIORAFT_FENCING_TOKEN"  # noqa: S105  # the name of a variable

EXIT_LOST, EXIT_BUSY, EXIT_FAILED = 123, 124, 125
"""Like `timeout` and `env`, this command keeps its own exit codes apart from the usual ones."""

_GRACE_SHARE: Final = 1 / 8
_PATIENCE_MIN: Final = 3.0
"""Seconds for finding the leader, however short ``--timeout`` is."""


async def run(options: Namespace) -> int:
    words, token, status = _command_of(options), None, None
    try:
        seconds = TIMEOUT
        if options.timeout is not None:
            seconds = min(TIMEOUT, max(options.timeout, _PATIENCE_MIN))
        async with (
            open_object(options, Lock, seconds=seconds, default=DEFAULT_LOCKS) as lock,
            lock.hold(
                options.name, ttl=options.ttl, owner=options.owner, timeout=options.timeout
            ) as token,
        ):
            await trio.lowlevel.checkpoint()  # do not start the command if it is too late
            status = await run_command(
                words,
                {TOKEN_VARIABLE: str(token)},
                grace=options.ttl * _GRACE_SHARE,
                stdout=sys.stderr.fileno() if options.json else None,
            )
    except AcquireTimeoutError as error:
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


def _command_of(options: Namespace) -> list[str]:
    """Return the words after the first ``--``. Some versions of argparse drop a later one."""
    words: list[str] = options.words
    if "--" not in options.arguments:
        return words
    typed: list[str] = options.arguments[options.arguments.index("--") + 1 :]
    if [word for word in typed if word != "--"] != [word for word in words if word != "--"]:
        raise ConfigError("put -- between the name and the command: lock NAME -- COMMAND")
    return typed


def add_commands(commands: Commands) -> None:
    parser = add_online(commands, "lock", run, "run a command while holding a lock")
    parser.usage = "%(prog)s [OPTIONS] NAME -- COMMAND [ARGUMENT ...]"
    parser.epilog = (
        f"The command gets the fencing token in {TOKEN_VARIABLE}. Exit codes: the command's own;"
        f" {EXIT_LOST} the lock was lost; {EXIT_BUSY} --timeout expired; {EXIT_FAILED} the lock"
        " could not be used; 126 or 127 the command could not be started."
    )
    parser.add_argument("name", type=utf8, metavar="NAME", help="the name of the lock")
    parser.add_argument("words", nargs="+", metavar="COMMAND", help="a program and its arguments")
    parser.add_argument(
        "--group", metavar="GROUP", help=f"the id or name of a Lock (default: {DEFAULT_LOCKS})"
    )
    parser.add_argument(
        "--ttl", type=_ttl, default=10.0, metavar="SECONDS", help="the lease (default: 10)"
    )
    parser.add_argument(
        "--timeout",
        type=_wait,
        metavar="SECONDS",
        help="the longest wait for the lock, or 0 (default: as long as the cluster responds)",
    )
    parser.add_argument(
        "--owner", type=utf8, default="", help="the holder's label (default: host and process id)"
    )


def _ttl(text: str) -> float:
    return timeout(text, shortest=1)


def _wait(text: str) -> float:
    return timeout(text, shortest=0)
