"""Prints what this version offers to programs: names with their parameters, and CLI options.

surface.py API_PAGE...
"""

from __future__ import annotations

import argparse
import contextlib
import inspect
import json
import pkgutil
import re
import sys
from pathlib import Path
from typing import Any

import trioraft
import trioraft.cli


def describe(value: Any) -> dict[str, Any]:
    value = getattr(getattr(value, "body", None), "function", value)  # a command or a query
    parameters = None
    if inspect.isfunction(value) or inspect.isclass(value):
        with contextlib.suppress(ValueError):
            parameters = [
                [each.name, each.kind, each.default is not each.empty]
                for each in inspect.signature(value).parameters.values()
            ]
    is_error = inspect.isclass(value) and issubclass(value, BaseException)
    return {
        "parameters": parameters,
        "async": inspect.iscoroutinefunction(value),
        "bases": [base.__name__ for base in value.__mro__] if is_error else [],
    }


def names(pages: list[str]) -> dict[str, Any]:
    text = "".join(Path(page).read_text() for page in pages)
    wanted = {*re.findall(r"^\.\. auto\w+:: (?:trioraft\.)?([\w.]+)", text, re.MULTILINE)}
    found = {}
    for name in wanted:
        try:
            value = pkgutil.resolve_name(f"trioraft.{name}")
        except (ImportError, AttributeError):
            continue
        found[name] = describe(value)
        for member in dir(value) if inspect.isclass(value) else ():
            if not member.startswith("_"):
                found[f"{name}.{member}"] = describe(getattr(value, member, None))
    return found


def options() -> list[str]:
    found = []

    def walk(parser: argparse.ArgumentParser, prefix: str) -> None:
        for action in parser._actions:
            found.extend(f"{prefix} {flag}" for flag in action.option_strings)
            if isinstance(action.choices, dict):
                for word, command in action.choices.items():
                    walk(command, f"{prefix} {word}")

    def intercept(parser: argparse.ArgumentParser, *_: Any, **__: Any) -> None:
        walk(parser, "trioraft")
        raise SystemExit

    argparse.ArgumentParser.parse_known_args = intercept
    with contextlib.suppress(SystemExit):
        trioraft.cli.main([])
    return found


if __name__ == "__main__":
    print(
        json.dumps({"code": trioraft.__file__, "names": names(sys.argv[1:]), "options": options()})
    )
