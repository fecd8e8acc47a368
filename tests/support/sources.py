"""Reads the project's source: its imports, its messages and its nox sessions."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

from tests.support import ROOT
from trioraft._errors import REPLACE_REPLICA

PACKAGE = ROOT / "trioraft"


class Source(NamedTuple):
    name: str
    """The path relative to the package."""
    layer: str
    nodes: list[ast.AST]


class Import(NamedTuple):
    source: Source
    line: int
    target: tuple[str, ...]
    """The parts of the module name, without a leading ``trioraft``."""
    is_internal: bool

    def __str__(self) -> str:
        return f"{self.source.name}:{self.line} imports {'.'.join(self.target) or 'trioraft'}"


@cache
def sources() -> list[Source]:
    return [
        Source(
            path.relative_to(PACKAGE).as_posix(),
            path.relative_to(PACKAGE).with_suffix("").parts[0],
            [*ast.walk(ast.parse(path.read_text()))],
        )
        for path in sorted(PACKAGE.rglob("*.py"))
    ]


@cache
def imports() -> list[Import]:
    """All imports of the library, including those inside functions."""
    return [each for source in sources() for each in imports_of(source)]


def imports_of(source: Source) -> Iterator[Import]:
    package = Path(source.name).parts[:-1]
    for node in source.nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                parts = tuple(alias.name.split("."))
                is_internal = parts[0] == "trioraft"
                yield Import(source, node.lineno, parts[1:] if is_internal else parts, is_internal)
        elif isinstance(node, ast.ImportFrom):
            base = tuple(node.module.split(".")) if node.module else ()
            if node.level:
                assert node.level - 1 <= len(package), (
                    f"{source.name}:{node.lineno} imports from outside the package"
                )
                base = package[: len(package) - node.level + 1] + base
            elif base[:1] == ("trioraft",):
                base = base[1:]
            else:
                yield Import(source, node.lineno, base, False)
                continue
            # In `from .. import storage`, the imported names are the layers.
            for target in [base] if base else [(alias.name,) for alias in node.names]:
                yield Import(source, node.lineno, target, True)


def messages(source: str) -> Iterator[tuple[int, str]]:
    """Yield a module's string literals except docstrings, with `REPLACE_REPLICA` expanded."""
    tree = ast.parse(source)
    skipped = {
        id(part)
        for node in ast.walk(tree)
        if isinstance(node, ast.Expr | ast.JoinedStr)
        for part in ast.walk(node)
        if part is not node
    }
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            yield (
                node.lineno,
                "".join(
                    str(part.value)
                    if isinstance(part, ast.Constant)
                    else REPLACE_REPLICA
                    if ast.unparse(part) == "f'{REPLACE_REPLICA}'"
                    else "..."
                    for part in node.values
                ),
            )
        elif isinstance(node, ast.Constant) and type(node.value) is str and id(node) not in skipped:
            yield node.lineno, node.value


SOURCES = [
    path
    for path in sorted((ROOT / "trioraft").rglob("*.py"))
    if "testing" not in path.relative_to(ROOT).parts
]


def nox_sessions() -> set[str]:
    tree = ast.parse((ROOT / "noxfile.py").read_text())
    return {
        node.name
        for node in tree.body
        if isinstance(node, ast.FunctionDef)
        and any(ast.unparse(line).startswith("nox.session") for line in node.decorator_list)
    }
