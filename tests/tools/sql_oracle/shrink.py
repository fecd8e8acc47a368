"""Shrinks a failing program by removing parts for as long as it still fails."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypeVar

import attrs

from .program import Commands, Migration, Program, Query, Step

T = TypeVar("T")


def shrink(program: Program, fails: Callable[[Program], bool], attempts: int = 400) -> Program:
    """Return a subset of `program` that `fails`, using at most `attempts` runs."""
    for parts in (_fewer_steps, _fewer_statements) * 2:
        position = 0
        while attempts and position < len(candidates := [*parts(program)]):
            attempts -= 1
            if fails(candidates[position]):
                program = candidates[position]
                position = 0 if parts is _fewer_steps else position
            else:
                position += 1
    return program


def _fewer_steps(program: Program) -> Iterator[Program]:
    steps, size = program.steps, len(program.steps)
    while size:
        for end in range(len(steps), 0, -size):
            yield attrs.evolve(program, steps=steps[: max(0, end - size)] + steps[end:])
        size //= 2


def _fewer_statements(program: Program) -> Iterator[Program]:
    steps = program.steps
    for number, step in reversed([*enumerate(steps)]):
        for part in _parts_of(step):
            yield attrs.evolve(program, steps=(*steps[:number], part, *steps[number + 1 :]))
    for statements in _without_one(program.schema.statements):
        yield attrs.evolve(program, schema=attrs.evolve(program.schema, statements=statements))


def _parts_of(step: Step) -> Iterator[Step]:
    match step:
        case Commands(methods, node):
            yield from (Commands(fewer, node) for fewer in _without_one(methods))
            for number, method in enumerate(methods):
                for part in _without_one(method):
                    yield Commands((*methods[:number], part, *methods[number + 1 :]), node)
        case Query(method, node):
            yield from (Query(part, node) for part in _without_one(method))
        case Migration(statements, ending):
            yield from (Migration(part, ending) for part in _without_one(statements))


def _without_one(items: tuple[T, ...]) -> list[tuple[T, ...]]:
    if len(items) < 2:
        return []
    return [items[:number] + items[number + 1 :] for number in reversed(range(len(items)))]
