"""``trioraft serve``: the flags, and the output of ``--check``."""

from __future__ import annotations

import difflib
import json
import logging
import os
import sys
from argparse import BooleanOptionalAction, Namespace
from collections.abc import Iterator
from typing import Any, Final

import trio

from .._errors import ConfigError, RaftError, StorageError, TransportError
from ..serve import (
    TOP_KEYS,
    NodeConfig,
    Override,
    Setting,
    check_files,
    nearest_key,
    resolve,
    run_node,
)
from ._output import EXIT_OK, EXIT_PROBLEM, EXIT_UNUSABLE, finish, print_error
from ._parsing import Commands, add_command

_OWN_FLAGS: Final = ("--check", "--config", "--help", "--json", "--set", "--watch-stdin")


def serve(options: Namespace) -> int:
    if options.check:
        sys.dont_write_bytecode = True  # importing the objects must create nothing either
    config = _load(options)
    if options.check:
        trio.run(check_files, config)
        document = {"settings": [each._asdict() for each in config.settings]}
        return finish(
            options, document, [*map(_line, config.settings), "# The configuration is valid."]
        )
    try:
        run_node(config, watch_stdin=options.watch_stdin)
    except RaftError as error:
        # Not left to `main`, whose advice is for clients and which cannot write JSON logs.
        if config.log_format == "json":
            logging.getLogger("trioraft.node").error("%s", error)
        else:
            print_error(str(error), error)
        is_unusable = isinstance(error, ConfigError | StorageError | TransportError)
        return EXIT_UNUSABLE if is_unusable else EXIT_PROBLEM
    return EXIT_OK


def _load(options: Namespace) -> NodeConfig:
    files = [each for each in (options.file, *options.config) if each is not None]
    if len(files) > 1:
        raise ConfigError(f"a node has one configuration file, not {' and '.join(files)}")
    return resolve(files[0] if files else None, os.environ, _overrides(options))


def _overrides(options: Namespace) -> Iterator[Override]:
    if options.json and not options.check:
        yield Override("log_format", "json", "--json")
    secrets = {key.name: key for key in TOP_KEYS if key.is_secret}
    for text in options.set:
        name, equals, value = map(str.strip, text.partition("="))
        if not equals:
            raise ConfigError("--set takes KEY=VALUE, as in --set manager.election_timeout=2s")
        if name in secrets:
            raise ConfigError(
                f"--set {name}: other users can read a command line: set {secrets[name].variable}"
            )
        yield Override(name, value, f"--set {name}")
    for key in TOP_KEYS:
        given = getattr(options, f"key_{key.name}", None)
        if isinstance(given, list):
            given = ",".join(given) if key.is_list else given[-1]
        if given is not None:
            yield Override(key.name, given, key.flag)


def _explain_unknown(words: list[str]) -> str:
    """Suggest a flag. Values are not quoted, because one may be a token."""
    flag = next((word.partition("=")[0] for word in words if word.startswith("-")), None)
    if flag is None:
        return "serve takes one file, and a flag takes one value: separate several with commas"
    key = nearest_key(flag.lstrip("-"))
    if own := difflib.get_close_matches(flag, _OWN_FLAGS, n=1, cutoff=0.8):
        advice = f"did you mean {own[0]}?"
    elif key.is_secret:
        advice = f"other users can read a command line: set {key.variable}"
    else:
        advice = f"did you mean {key.flag}{'=VALUE' if '.' in key.name else ''}?"
    return f"{flag}: unknown flag: {advice}"


def _line(setting: Setting) -> str:
    """Format a setting as TOML, with its source as a comment."""
    if setting.value is None or setting.is_masked:
        text = f"# {setting.key} is {'set' if setting.is_masked else 'not set'}"
    else:
        text = f"{setting.key} = {_toml(setting.value)}"
    return f"{text:<50}  # {setting.source}"


def _toml(value: Any) -> str:
    if isinstance(value, dict):
        pairs = ", ".join(f"{_toml(name)} = {_toml(each)}" for name, each in value.items())
        return f"{{{pairs}}}"
    return json.dumps(value, ensure_ascii=False)


def add_commands(commands: Commands) -> None:
    parser = add_command(commands, "serve", serve, "run a node")
    parser.set_defaults(explain_unknown=_explain_unknown)
    parser.allow_abbrev = False  # a new key must not change what a unit file means
    parser.epilog = (
        "Flags override TRIORAFT_* variables, which override the file. --data-dir is data_dir in"
        " the file, and TRIORAFT_DATA_DIR. Without --check, --json selects JSON logs. See"
        " docs/configuration.md."
    )
    parser.add_argument(
        "file", nargs="?", metavar="FILE", help="a TOML file [env: TRIORAFT_CONFIG]"
    )
    parser.add_argument(
        "-c", "--config", action="append", default=[], metavar="FILE", help="the same as FILE"
    )
    parser.add_argument(
        "--check", action="store_true", help="validate, print the effective values, and exit"
    )
    for key in TOP_KEYS:
        name = f"key_{key.name}"
        if key.is_switch:
            parser.add_argument(key.flag, dest=name, action=BooleanOptionalAction, help=key.help)
        elif not key.is_secret:
            metavar = key.name.rpartition("_")[2].upper()
            parser.add_argument(
                key.flag, dest=name, action="append", metavar=metavar, help=key.help
            )
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="set any key, as in manager.election_timeout=2s; may be repeated",
    )
    parser.add_argument(
        "--watch-stdin", action="store_true", help="stop when standard input closes (for launchers)"
    )
