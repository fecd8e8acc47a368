"""``trioraft serve``: the flags, and the output of ``--check``."""

from __future__ import annotations

import json
import logging
import os
import sys
from argparse import Namespace
from collections.abc import Iterator
from typing import Any

import trio

from .._errors import ConfigError, RaftError, StorageError, TransportError
from ..serve import (
    TOP_KEYS,
    NodeConfig,
    Override,
    Setting,
    check_files,
    resolve,
    run_node,
)
from ._output import EXIT_OK, EXIT_PROBLEM, EXIT_UNUSABLE, finish, print_error, print_stderr


def serve(options: Namespace) -> int:
    if options.check:
        sys.dont_write_bytecode = True  # importing the objects must create nothing either
    config = _load(options)
    if options.check:
        for warning in config.warnings:
            print_stderr(f"trioraft: warning: {warning}")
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
    file = files[0] if files else None
    return resolve(file, os.environ, _overrides(options), is_check=options.check)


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
