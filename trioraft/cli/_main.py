"""The argument parser, and the mapping of errors to exit codes.

A command is a function that takes the parsed options and returns the exit code. To add one, write
that function in the module for its subject, and add its parser to `_parsers`.
"""

from __future__ import annotations

import argparse
import itertools
import os
import platform
import signal
import sys
from collections.abc import Sequence
from contextvars import copy_context
from functools import partial
from importlib import import_module
from inspect import iscoroutinefunction
from typing import Any, Final, NoReturn

from .._errors import (
    ConfigError,
    GroupNotFoundError,
    NotAllowedError,
    RaftError,
    StorageError,
    TransportError,
)
from .._features import FEATURE_LEVEL
from .._paths import expand_home
from ._output import (
    EXIT_PROBLEM,
    EXIT_UNUSABLE,
    CommandError,
    errors_as_json,
    finish,
    print_error,
    progress,
)
from ._parsers import EXIT_CODES_HELP, TASKS, Commands

_NOT_REACHED: Final = (
    ConfigError,
    GroupNotFoundError,
    NotAllowedError,
    StorageError,
    TransportError,
)
"""Errors that mean bad usage, or something unreadable or unreachable: exit code 2."""

_COMMAND_OPTIONS: Final = ("--node", "--cluster", "--certificates", "--insecure", "--json")
"""Options that other tools take before the command."""

_EXIT_BROKEN_PIPE: Final = 141
"""128 plus SIGPIPE, which Windows lacks."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command; return its exit code."""
    words = list(sys.argv[1:] if arguments is None else arguments)
    return copy_context().run(_run, words)


def _run(arguments: list[str]) -> int:
    parser = _parser()
    if "_ARGCOMPLETE" in os.environ:  # invoked by the shell for tab completion
        import argcomplete

        argcomplete.autocomplete(parser)
    errors_as_json.set("--json" in itertools.takewhile("--".__ne__, arguments))
    flag = arguments[0].partition("=")[0] if arguments else ""
    if flag in _COMMAND_OPTIONS and "--version" not in arguments:
        parser.error(f"options follow the command: trioraft COMMAND {flag} ...")
    try:
        options = parser.parse_args(arguments, argparse.Namespace(arguments=arguments))
    except ConfigError as error:
        print_error(str(error), error)
        return EXIT_UNUSABLE
    errors_as_json.set(getattr(options, "json", False))  # the flag may be abbreviated
    try:
        code = _call(options)
        sys.stdout.flush()
    except CommandError as error:
        print_error(str(error), error.cause)
        return error.code
    except RaftError as error:
        from ._connect import with_advice

        print_error(with_advice(error), error)
        # NB: from an online command, this error means that the node reported a disk problem.
        is_remote = isinstance(error, StorageError) and "insecure" in options
        return EXIT_UNUSABLE if isinstance(error, _NOT_REACHED) and not is_remote else EXIT_PROBLEM
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except BaseExceptionGroup as group:
        if group.split(KeyboardInterrupt)[1] is not None:
            raise
        return 128 + signal.SIGINT
    except BrokenPipeError:
        # The reader of the output has closed the pipe. The rest of the output goes to the null
        # device, so that the flush at exit does not fail as well.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return _EXIT_BROKEN_PIPE
    finally:
        progress.clear()
    return code


def _call(options: argparse.Namespace) -> int:
    run = options.run
    if iscoroutinefunction(run):
        import trio

        run = partial(trio.run, run)
    code: int = run(options)
    return code


class _Parser(argparse.ArgumentParser):
    """Reports usage errors like all others. The parsers of the commands inherit this class."""

    def parse_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse the arguments, and import the chosen command. Shell completion never gets here."""
        options = super().parse_args(args, namespace)
        module, _, function = options.run.partition(":")
        options.run = getattr(import_module(f".{module}", __package__), function)
        if "shows_progress" in options:  # see `add_operation`
            from ._waiting import run_operation

            options.run = partial(run_operation, options.run)
        return options

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> tuple[Any, list[str]]:
        options, unknown = super().parse_known_args(args, namespace)
        if "more_files" in options:  # any number may follow, also after an option
            files = [expand_home(word, "FILE") for word in unknown if not word.startswith("-")]
            options.more_files = [*options.more_files, *files]
            unknown = [word for word in unknown if word.startswith("-")]
        if unknown and "explain_unknown" in options:
            raise ConfigError(options.explain_unknown(unknown))
        return options, unknown

    def error(self, message: str) -> NoReturn:
        if not errors_as_json.get():
            super().error(message)
        print_error(message, ConfigError(message))
        self.exit(EXIT_UNUSABLE)


class _ShowVersion(argparse.Action):
    """Like argparse's ``version`` action, but reads the package metadata only if it is used."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        *_: object,
        **__: object,
    ) -> None:
        from .._release import RELEASE

        python = platform.python_version()
        document = {"trioraft": RELEASE, "feature_level": FEATURE_LEVEL, "python": python}
        text = f"trioraft {RELEASE} (feature level {FEATURE_LEVEL}, Python {python})"
        namespace.json = "--json" in getattr(namespace, "arguments", ())
        parser.exit(finish(namespace, document, [text]))


class _MainParser(_Parser):
    """The top-level parser. Its help groups the commands by task."""

    def __init__(self) -> None:
        common = argparse.ArgumentParser(add_help=False)
        common.add_argument("--version", action=_ShowVersion, nargs=0, help="print the version")
        super().__init__(prog="trioraft", parents=[common])
        commands: Commands = self.add_subparsers(
            required=True, metavar="COMMAND", dest="command", parser_class=_Parser
        )
        # argparse groups only arguments, so the help comes from a parser with one per command.
        self._overview = argparse.ArgumentParser(
            usage="trioraft [-h] [--version] COMMAND ...",
            description="Run, use and operate a trioraft cluster, and check its data directories."
            " `trioraft COMMAND --help` shows the arguments of a command.",
            epilog=EXIT_CODES_HELP,
            parents=[common],
        )
        for title, task in TASKS.items():
            section, first = self._overview.add_argument_group(title), len(commands.choices)
            task.add_commands(commands)
            for name, command in list(commands.choices.items())[first:]:
                section.add_argument(name, help=command.description)

    def format_help(self) -> str:
        return self._overview.format_help()


def _parser() -> argparse.ArgumentParser:
    return _MainParser()
