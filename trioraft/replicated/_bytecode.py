"""Reads the bytecode of a class, to learn what its methods may do without running them.

A scan can miss what code does indirectly, so no guarantee may depend on it. It serves to report a
mistake or a missing feature level early, and to list the attributes of the library's own classes.
"""

from __future__ import annotations

import dis
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import pairwise
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from ._methods import Command, Method

_EXCHANGE_METHODS: Final = frozenset({"send", "call_later", "set_timer", "cancel_timer"})

_CONTEXT: Final = "attribute", "context"


def functions_of(members: Iterable[object]) -> set[FunctionType]:
    """Return the functions behind the members of a class, and the global functions that they call
    within their top-level package.
    """
    found: set[FunctionType] = set()
    todo = list(members)
    while todo:
        value = todo.pop()
        if isinstance(value, Method):
            todo += [body.function for body in value.bodies.values()]
        elif isinstance(value, property):
            todo += [value.fget, value.fset]
        elif isinstance(value, staticmethod | classmethod):
            todo.append(value.__func__)
        elif isinstance(value, FunctionType) and value not in found:
            found.add(value)
            todo.append(getattr(value, "__wrapped__", None))
            used = [
                value.__globals__.get(name)
                for code in codes_of(value.__code__)
                for name in code.co_names
            ]
            todo += [
                each
                for each in used
                if isinstance(each, FunctionType) and _package(each) == _package(value)
            ]
    return found


def _package(function: FunctionType) -> str:
    return str(function.__module__).partition(".")[0]


def codes_of(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from codes_of(constant)


def assigned_in(functions: Iterable[FunctionType]) -> set[str]:
    """Return the names of the attributes that these functions assign to, on any object."""
    codes = [code for function in functions for code in codes_of(function.__code__)]
    steps = (step for code in codes for step in dis.get_instructions(code))
    return {step.argval for step in steps if step.opname == "STORE_ATTR"}


# --- timers and messages --------------------------------------------------------------------------


def exchange_users(kind: Any) -> frozenset[FunctionType]:
    """Return the command bodies and migrations of a class that use timers or messages.

    This follows calls of plain methods, decorators, and functions of the same top-level package. It
    can miss a use, but must not report a `send` of another object: the class may be a database.
    """
    if "_trioraft_users" not in vars(kind):
        methods = getattr(kind, "_trioraft_methods", None)
        if methods is None:
            return frozenset()
        commands = [each for each in methods.values() if isinstance(each, Command)]
        starts = [body.function for each in commands for body in each.bodies.values()]
        starts += [function for _, function in kind._trioraft_migrations.steps]
        kind._trioraft_users = frozenset(each for each in starts if _uses(_reached(kind, each)))
    users: frozenset[FunctionType] = kind._trioraft_users
    return users


def _reached(kind: type, start: FunctionType) -> set[FunctionType]:
    """Return the functions outside the library that a method of `kind` may call."""
    packages = {base.__module__.partition(".")[0] for base in kind.__mro__} - {"builtins", "typing"}
    found: set[FunctionType] = set()
    todo: list[object] = [start]
    seen = {id(start)}
    while todo:
        value, more = todo.pop(), list[object]()
        if isinstance(value, property):
            more = [value.fget, value.fset]
        elif isinstance(value, staticmethod | classmethod):
            more = [value.__func__]
        elif isinstance(value, FunctionType):
            more = [getattr(value, "__wrapped__", None)]
            if _package(value) != "trioraft":
                found.add(value)
                more += _named_by(value, kind, packages | {_package(value)})
        todo += [each for each in more if id(each) not in seen]
        seen.update(map(id, more))
    return found


def _named_by(function: FunctionType, kind: type, packages: set[str]) -> Iterator[object]:
    """Yield what a function names in its closure, its class, and the modules of `packages`."""
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # not assigned yet
            yield cell.cell_contents
    names = {name for code in codes_of(function.__code__) for name in code.co_names}
    holders: list[Any] = [*kind.__mro__]
    for value in map(function.__globals__.get, names):
        if issubclass(type(value), FunctionType | type | ModuleType):
            module = value.__name__ if isinstance(value, ModuleType) else value.__module__
            if str(module).partition(".")[0] in packages:
                holders.append(value)
                yield value
    yield from (vars(holder).get(name) for holder in holders for name in names)


def _uses(functions: set[FunctionType]) -> bool:
    """Whether functions that call each other use one of `_EXCHANGE_METHODS` on ``.context``."""
    codes = [code for each in functions for code in codes_of(each.__code__)]
    names = {name for code in codes for name in code.co_names}
    if "context" not in names or names.isdisjoint(_EXCHANGE_METHODS):
        return False
    pairs = [pair for code in codes for pair in pairwise(_accesses(code))]
    variables = {"context", "ctx"}  # a parameter of a helper is known only by its name
    variables.update(name for before, (op, name) in pairs if before == _CONTEXT and op == "store")
    holders = {_CONTEXT, *(("load", name) for name in variables)}
    return any(
        before in holders and op == "attribute" and name in _EXCHANGE_METHODS
        for before, (op, name) in pairs
    )


def _accesses(code: CodeType) -> Iterator[tuple[str, Any]]:
    """Yield the instructions as accesses of attributes and variables, or else by their names."""
    for step in dis.get_instructions(code):
        if step.opname in {"LOAD_ATTR", "LOAD_METHOD"}:
            yield "attribute", step.argval
        elif step.opcode in dis.haslocal or step.opcode in dis.hasfree:
            # From Python 3.13, one instruction may access two variables.
            first, *rest = step.argval if type(step.argval) is tuple else (step.argval,)
            yield "store" if step.opname.startswith("STORE") else "load", first
            yield from (("load" if "LOAD" in step.opname else "store", name) for name in rest)
        elif step.opname not in {"EXTENDED_ARG", "COPY"}:
            yield step.opname, None
