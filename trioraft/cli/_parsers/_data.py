"""The parsers of the commands that use replicated objects."""

from __future__ import annotations

from argparse import ArgumentParser, ArgumentTypeError

from .._arguments import (
    count,
    timeout,
    utf8,
)
from .._defaults import (
    DEFAULT_LOCKS,
    DEFAULT_MAP,
    EXIT_BUSY,
    EXIT_FAILED,
    EXIT_LOST,
    TOKEN_VARIABLE,
)
from ._parts import (
    GROUP_HELP,
    Commands,
    add_client_command,
    add_online,
    add_optional,
)


def add_commands(commands: Commands) -> None:
    _add_map_commands(commands)
    _add_lock(commands)
    _add_call(commands)
    _add_sql(commands)


def _add_map_commands(commands: Commands) -> None:
    parser = _add_for_key(
        commands, "get", "_map:get", "print the value of a key; exit with 3 if missing"
    )
    parser.add_argument(
        "-n", "--no-newline", action="store_true", help="print no newline after the value"
    )

    parser = _add_for_key(commands, "put", "_map:put", "set the value of a key")
    add_optional(parser, "value", "VALUE", "the value; omit it, or write -, for standard input")
    parser.add_argument(
        "--type",
        choices=("text", "json", "bytes"),
        default="text",
        help="how to read the value (default: text)",
    )
    parser.add_argument("--ttl", type=_key_ttl, metavar="SECONDS", help="let the key expire")
    _add_condition(parser, "only if the key has this version; 0 means that it does not exist")
    parser.add_argument(
        "--keep-ttl", action="store_true", help="keep the key's expiry; exit with 3 if missing"
    )
    parser.add_argument(
        "--ephemeral",
        action="store_true",
        help="renew the key until Ctrl-C or SIGTERM, and then delete it (default --ttl: 10)",
    )

    parser = _add_for_key(
        commands, "increment", "_map:increment", "add to the integer under a key, and print the sum"
    )
    parser.add_argument("--by", type=int, default=1, metavar="N", help="the amount (default: 1)")
    parser.add_argument("--ttl", type=_key_ttl, metavar="SECONDS", help="let a new key expire")

    _add_for_key(commands, "ttl", "_map:ttl", "print the seconds until a key expires, or never")

    parser = _add_for_key(commands, "touch", "_map:touch", "set when a key expires")
    parser.add_argument("ttl", type=_new_ttl, metavar="SECONDS", help="the new ttl, or never")
    _add_condition(parser, "only if the key has this version")

    parser = _add_for_key(
        commands, "delete", "_map:delete", "remove a key, and print 1, or 0 if missing"
    )
    _add_condition(parser, "only if the key has this version")
    parser.add_argument(
        "--prefix", action="store_true", help="remove all keys that start with KEY, and count them"
    )

    parser = _add_for_prefix(commands, "scan", "_map:scan", "list keys and values in key order")
    parser.add_argument("--keys-only", action="store_true", help="omit the values")
    parser.add_argument(
        "--after", type=utf8, default="", metavar="KEY", help="start after this key"
    )

    parser = _add_for_prefix(
        commands, "watch", "_map:watch", "print the changes of a map until Ctrl-C"
    )
    parser.add_argument(
        "--after", type=count, metavar="VERSION", help="start after this version (default: now)"
    )


def _add_for_map(commands: Commands, name: str, run: str, text: str) -> ArgumentParser:
    parser = add_client_command(commands, name, run, text)
    parser.add_argument(
        "--group", "--map", metavar="GROUP", help=f"the map's id or name (default: {DEFAULT_MAP})"
    )
    return parser


def _add_for_key(commands: Commands, name: str, run: str, text: str) -> ArgumentParser:
    parser = _add_for_map(commands, name, run, text)
    parser.add_argument("key", type=_key, metavar="KEY", help="any text that is not empty")
    return parser


def _add_for_prefix(commands: Commands, name: str, run: str, text: str) -> ArgumentParser:
    parser = _add_for_map(commands, name, run, text)
    parser.add_argument(
        "prefix", type=utf8, nargs="?", default="", metavar="PREFIX", help="only keys with it"
    )
    parser.add_argument("--limit", type=count, metavar="N", help="exit after N keys or changes")
    return parser


def _add_condition(parser: ArgumentParser, text: str) -> None:
    parser.add_argument("--if-version", type=count, metavar="VERSION", help=text)


def _key(text: str) -> str:
    if not text:
        raise ArgumentTypeError("a key cannot be empty")
    return utf8(text)


def _key_ttl(text: str) -> float:
    return timeout(text, longest=1e10)


def _new_ttl(text: str) -> float | None:
    return None if text == "never" else _key_ttl(text)


def _add_lock(commands: Commands) -> None:
    parser = add_online(commands, "lock", "_lock:run", "run a command while holding a lock")
    parser.usage = "%(prog)s [OPTIONS] NAME -- COMMAND [ARGUMENT ...]"
    parser.epilog = (
        f"The command gets the fencing token in {TOKEN_VARIABLE}. Exit codes: the command's own;"
        f" {EXIT_LOST} the lock was lost; {EXIT_BUSY} it stayed taken; {EXIT_FAILED} the lock"
        " could not be used; 126 or 127 the command could not be started."
    )
    parser.add_argument("name", type=utf8, metavar="NAME", help="the name of the lock")
    parser.add_argument("words", nargs="+", metavar="COMMAND", help="a program and its arguments")
    parser.add_argument(
        "--group", metavar="GROUP", help=f"the id or name of a Lock (default: {DEFAULT_LOCKS})"
    )
    parser.add_argument(
        "--ttl", type=_lease, default=10.0, metavar="SECONDS", help="the lease (default: 10)"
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


def _lease(text: str) -> float:
    return timeout(text, shortest=1)


def _wait(text: str) -> float:
    return timeout(text, shortest=0)


def _add_call(commands: Commands) -> None:
    parser = add_client_command(commands, "call", "_call:run", "call a command or query of a group")
    parser.add_argument("group", metavar="GROUP", help=GROUP_HELP)
    parser.add_argument("method", type=utf8, metavar="METHOD", help="the name of the method")
    add_optional(
        parser,
        "values",
        "ARGUMENT",
        "VALUE or NAME=VALUE; read as JSON if possible, and otherwise as text",
        is_repeated=True,
    )


def _add_sql(commands: Commands) -> None:
    parser = add_client_command(commands, "sql", "_sql:run", "run a read-only query on a database")
    parser.add_argument("group", metavar="GROUP", help=GROUP_HELP)
    parser.add_argument("query", type=utf8, metavar="QUERY", help="one SQL statement")
    add_optional(
        parser,
        "parameters",
        "PARAMETER",
        "a value for ?, or NAME=VALUE for :NAME; read as JSON if possible, and otherwise as text",
        is_repeated=True,
    )
