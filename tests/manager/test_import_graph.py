"""Which modules of `trioraft.manager` import which, counting imports for type checkers."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

import trioraft

MANAGER = Path(trioraft.__file__).parent / "manager"


def modules() -> list[str]:
    return sorted(path.relative_to(MANAGER).as_posix() for path in MANAGER.rglob("*.py"))


@cache
def imported_by(module: str) -> frozenset[str]:
    path, found = MANAGER / module, set[Path]()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom):
            start = path.parents[node.level - 1] if node.level else MANAGER.parent.parent
            base = start.joinpath(*(node.module or "").split("."))
            for alias in node.names:
                files = base / f"{alias.name}.py", base / "__init__.py", base.with_suffix(".py")
                found.update([each for each in files if each.is_file()][:1])
    return frozenset(
        each.relative_to(MANAGER).as_posix() for each in found if each.is_relative_to(MANAGER)
    )


def reached_from(module: str) -> set[str]:
    reached, pending = set[str](), [module]
    while pending:
        new = imported_by(pending.pop()) - reached
        reached |= new
        pending += new
    return reached


def test_only_the_public_api_depends_on_the_manager() -> None:
    manager = {"_manager.py", "_manager_base.py"}
    dependents = {each for each in modules() if reached_from(each) & manager}
    assert dependents == {"__init__.py", "_manager.py", "_open.py", "_reporting.py"}


def test_the_only_cycles_are_between_hosting_and_its_two_helpers() -> None:
    """`Hosting` tells `Resumption` and `Startup` of each group that it opens, and they ask it for
    the others. They import it only for its type.
    """
    in_cycles = {each for each in modules() if each in reached_from(each)}
    assert in_cycles == {"_hosting.py", "_resumption.py", "admin/_startup.py"}
