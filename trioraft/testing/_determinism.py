"""`check`: finds what makes the replicas of a class differ, without a cluster.

The same commands run on several replicas in two processes. The replicas differ in what replicas
differ in: the order of sets (`PYTHONHASHSEED`), the clock, the addresses in memory, and whether the
state came from the log or from a snapshot. After each command the answers and all attributes are
compared. Which replicas disagree tells the cause.

The commands run a second time with answers of the first time as arguments: so names and tokens that
commands make are used, too.

Besides, each process notes what a body does outside of its object. Each replica does that, and
again when it starts, so it does not belong in a body.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import random
import subprocess
import sys
import tempfile
import typing
import warnings
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Final, Literal, TypeVar

from .._errors import CommandFailedError, ConfigError, repr_of
from ..replicated import Body, Query, Replicated, commands_of, open_answer, pack
from ..replicated._methods import UPGRADE
from ..wire import decode_value, encode_value
from ._tracebacks import show_own_frames
from ._violation import PropertyViolation

_TIMEOUT: Final = 120.0
"""Seconds for the commands of one process."""

_TEXTS: Final = ("", "a", "b", "c", "ä", "key-1", "key-2", "key-10")
_NUMBERS: Final = (0, 1, 2, 3, 5, -1, 10, 1000)

_REMEMBERED: Final = 5
"""So many of the newest answers of a type are used as arguments."""

_SNAPSHOT_EVERY: Final = 3
"""After so many commands, one replica goes on from a snapshot."""

_HASH_SEEDS: Final = ("1", "2")
"""Of `PYTHONHASHSEED`, one for each process."""

_LAYOUT: Final = (
    "__init__ must set the state of version 1, and a command or query that uses a migrated"
    " attribute needs a body for each side of the migration"
)

_CAUSES: Final = {
    1: "the clock, randomness, `context.node_id`, or addresses in memory (`id`, a default `repr`):"
    " pass such values as arguments",
    3: "the order of a set, of rows without ORDER BY, or `hash`: sort first, or keep a dict",
    2: "something that is not in the snapshot, or comes back in another form: have `save` and"
    " `load` keep all attributes as they are",
}
"""Why a replica differs from the first one, by its number: 1 and 2 are in the same process.

NB: in this order. What differs by chance may differ from each replica, and first from any. The
order of a set may change in a snapshot, too.
"""


def check(
    kind: type[Replicated],
    commands: Sequence[tuple[str, dict[str, Any]]] | None = None,
    *,
    examples: int = 200,
    seed: int = 0,
) -> None:
    """Look for what would make the replicas of a class differ.

    Args:
        kind: at the top level of a module, so that other processes can import it. It is made
            without arguments.
        commands: name and arguments of each command, such as ``("add", {"job": "a"})``. None:
            `examples` commands, whose arguments are drawn by the annotations of their parameters.
            Commands with older versions run in all of them, the oldest first, and migrations run in
            between. In `commands`, ``("upgrade", {})`` marks where the group leaves version 1 for
            the newest one; without it, that happens first.

    Raises:
        PropertyViolation: replicas would differ, a body does something outside of its object, or a
            query changes the state; a migration fails, or a body uses an attribute that the state
            does not have in that version. The text names the command, its arguments, the attribute,
            and what to do.
        ConfigError: the class cannot be imported, or a value for an argument cannot be thought of.

    A command that changes the state and then raises is told by a `UserWarning`: the change stays,
    and you may want it or not.
    """
    __tracebackhide__ = True  # pytest shows the test instead
    given: Any = kind
    if not (inspect.isclass(given) and issubclass(given, Replicated)):
        raise ConfigError(f"check() takes a Replicated class, not {repr_of(kind)}")
    if "<locals>" in kind.__qualname__:
        raise ConfigError(
            f"{kind.__name__} is defined inside a function, and other processes cannot import it:"
            " move it to the top level of its module"
        )
    if kind.__module__ == "__main__":
        raise ConfigError(
            f"{kind.__name__} is defined in the program that runs, and other processes cannot"
            " import it: call check() from another file, such as a test"
        )
    rng = random.Random(seed)
    steps = _draw(kind, examples, rng) if commands is None else _given(kind, commands)
    questions = _draw_questions(kind, rng)
    try:
        rows = _judge(kind, steps, questions)
        if commands is None and (again := _with_answers(kind, steps, rows, rng)) != steps:
            steps += again
            rows += _judge(kind, again, questions)
    except PropertyViolation as violation:
        raise show_own_frames(violation) from None
    _tell_untouched(kind, [row[1] for row in rows])
    half_changes = {
        step[0]: (step[2], row[4]) for step, row in zip(steps, rows, strict=True) if row[4]
    }
    for name, (arguments, text) in half_changes.items():
        warnings.warn(
            f"{_show(kind, name, arguments)} {text}. That change stays: check everything before you"
            " change anything",
            stacklevel=2,
        )


def _judge(kind: type[Replicated], steps: list[Any], questions: list[Any]) -> list[Any]:
    """Run commands on all replicas, and return what they did on the first one.

    Raises:
        PropertyViolation: something is wrong.
    """
    replicas = _run_all(kind, steps, questions)
    first: list[Any] = replicas[0]
    for step, row in zip(steps, first, strict=True):
        if kind._trioraft_migrations.steps:
            _judge_layout(kind, step, row[0])
        _judge_acts(kind, step, row[3])
    for number, cause in _CAUSES.items():
        for step, row, theirs in zip(steps, first, replicas[number], strict=True):
            _compare(kind, step, row, theirs, cause)
    return first


def _with_answers(
    kind: type[Replicated], steps: list[Any], rows: list[Any], rng: random.Random
) -> list[Any]:
    """Return the same commands, some of them with earlier answers as arguments."""
    known: dict[type, list[Any]] = defaultdict(list)
    again = []
    for (name, version, arguments, time), row in zip(steps, rows, strict=True):
        if name == UPGRADE:
            again.append([name, version, arguments, time])
            continue
        hints = typing.get_type_hints(commands_of(kind)[name].bodies[version].function)
        newest = {
            key: known[type(value)][-_REMEMBERED:]
            for key, value in arguments.items()
            if not _has_literal(hints.get(key))
        }
        changed = {
            key: rng.choice(values)
            for key, values in newest.items()
            if values and rng.random() < 0.5
        }
        again.append([name, version, arguments | changed, time])
        with contextlib.suppress(Exception):  # an error tells no name or token
            answer = open_answer(row[0], kind.declared_errors, name, 0)
            for value in answer if isinstance(answer, tuple | list) else (answer,):
                if isinstance(value, str | bytes | int):
                    known[type(value)].append(value)
    return again


def _has_literal(hint: Any) -> bool:
    """Whether an annotation names the values that are allowed."""
    return typing.get_origin(hint) is Literal or any(map(_has_literal, typing.get_args(hint)))


def _tell_untouched(kind: type[Replicated], states: list[dict[str, bytes]]) -> None:
    """Say which attributes no command has changed: nothing can be found in them."""
    same = [name for name in states[0] if len({state.get(name) for state in states}) == 1]
    if same:
        names = ", ".join(map(repr, sorted(same)))
        text = f"check({kind.__name__}): no command has changed {names}: pass `commands` that do"
        print(text, file=sys.stderr)


def _judge_layout(kind: type[Replicated], step: list[Any], answer: bytes) -> None:
    """Raise if a migration has failed, or a command does not fit the attributes of its version."""
    name, version, arguments, _ = step
    try:
        open_answer(answer, kind.declared_errors, name, 0)
    except CommandFailedError as error:
        if name == UPGRADE:
            raise PropertyViolation(
                "migrations succeed",
                f"{error.text}. Each log is replayed from what __init__ sets, so that must be the"
                " state of version 1",
            ) from None
        if error.class_name == "AttributeError" and f"'{kind.__name__}' object" in error.text:
            raise PropertyViolation(
                "bodies fit the state",
                f"{_show(kind, name, arguments)} in version {version}: {error.text}. {_LAYOUT}",
            ) from None
    except Exception:  # noqa: BLE001  # any declared error is a legitimate result
        return


def _judge_acts(kind: type[Replicated], step: list[Any], acts: list[str]) -> None:
    """Raise if a body has done something outside of its object, or a query changed the state."""
    if not acts:
        return
    name, version, arguments, _ = step
    text = f"{_show(kind, name, arguments)} in version {version}"
    if acts[0].startswith("queries"):
        raise PropertyViolation(
            "bodies fit the state", f"after {text}, a client {acts[0]}. {_LAYOUT}"
        )
    if acts[0].startswith("asks"):
        raise PropertyViolation(
            "queries change nothing",
            f"after {text}, a client {acts[0]}. Only the replica that is asked has that change:"
            " make it a command",
        )
    raise PropertyViolation(
        "no effects outside",
        f"{text} {acts[0]}. Each replica does so, and again when it starts. Keep state in"
        " attributes that __init__ sets, and have the caller do the rest when the command has"
        " returned",
    )


def _show(kind: type[Replicated], name: str, arguments: dict[str, Any]) -> str:
    shown = ", ".join(f"{key}={value!r}" for key, value in arguments.items())
    return f"{kind.__name__}.{name or 'upgrade'}({shown})"


def _compare(
    kind: type[Replicated], step: list[Any], one: list[Any], other: list[Any], cause: str
) -> None:
    """Raise if two replicas differ after the same command."""
    names = sorted(name for name in {*one[1], *other[1]} if one[1].get(name) != other[1].get(name))
    if one[0] == other[0] and not names:
        return
    name, version, arguments, _ = step
    what = [f"attribute {each!r}" for each in names] or ["its answer"]
    called = [f"{each}()" for each in {**dict.fromkeys(one[2]), **dict.fromkeys(other[2])}]
    text = (
        f"after {_show(kind, name, arguments)} in version {version}, {' and '.join(what)} would"
        f" differ between replicas. It depends on {cause}"
    )
    if called:
        text += f". The body calls {', '.join(called)}"
    raise PropertyViolation("replicas equal", text)


def _run_all(kind: type[Replicated], steps: list[Any], questions: list[Any]) -> list[Any]:
    """Run the commands on all replicas, and return the rows of each."""
    with tempfile.TemporaryDirectory() as directory:
        return _run_in(directory, kind, steps, questions)


def _run_in(
    directory: str, kind: type[Replicated], steps: list[Any], questions: list[Any]
) -> list[Any]:
    file = getattr(sys.modules[kind.__module__], "__file__", None) or ""
    path = os.pathsep.join([str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH", "")])
    children: list[subprocess.Popen[bytes]] = []
    rows: list[Any] = []
    try:
        for hash_seed in _HASH_SEEDS:
            given = {
                "path": [each or str(Path.cwd()) for each in sys.path],
                "class": [kind.__module__, file, kind.__qualname__],
                "commands": steps,
                "questions": questions,
                "restore_every": [0, 0, _SNAPSHOT_EVERY] if hash_seed == _HASH_SEEDS[0] else [0],
                "reverse": hash_seed != _HASH_SEEDS[0],
                "directory": directory,
            }
            variables = {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": path.rstrip(os.pathsep)}
            with tempfile.TemporaryFile() as request:  # no pipe, so that they run side by side
                request.write(encode_value(given))
                request.seek(0)
                child = subprocess.Popen(
                    [sys.executable, "-m", "trioraft.testing._replica"],
                    stdin=request,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    env={**os.environ, **variables},
                )
            children.append(child)
        for child in children:
            output, errors = child.communicate(timeout=_TIMEOUT)
            if child.returncode:
                last = errors.decode(errors="replace").strip().rpartition("\n")[2]
                raise ConfigError(f"{kind.__name__} cannot run in a process of its own: {last}")
            rows += decode_value(output)
    finally:
        for child in children:
            child.kill()
            child.communicate()
    return rows


# --- which commands -------------------------------------------------------------------------------


def _given(
    kind: type[Replicated], commands: Sequence[tuple[str, dict[str, Any]]]
) -> list[list[Any]]:
    steps: list[list[Any]] = []
    newest = kind._trioraft_newest
    in_use = 1 if ("upgrade", {}) in commands else newest
    if in_use == newest and kind._trioraft_migrations.steps:
        steps.append([UPGRADE, newest, {}, 0.0])
    for number, command in enumerate(commands):
        match command:
            case [str(name), dict(arguments)]:
                pass
            case _:
                raise ConfigError(
                    f'a command is a name and its arguments, as ("add", {{"job": "a"}}), and not'
                    f" {repr_of(command)}"
                )
        if name == "upgrade":
            in_use = newest
            steps.append([UPGRADE, newest, {}, float(number)])
            continue
        method = commands_of(kind).get(name)
        if method is None:
            raise ConfigError(f"{kind.__name__} has no command {name!r}")
        version = method.in_use(in_use)
        if version is None:
            raise ConfigError(f"{kind.__name__} has no command {name!r} before the upgrade")
        steps.append([name, version, method.bodies[version].pack((), arguments), float(number)])
    return steps


def _draw(kind: type[Replicated], examples: int, rng: random.Random) -> list[list[Any]]:
    """Draw commands. The version in use rises on the way, as in the life of a group."""
    methods = [*commands_of(kind).values()]
    if not methods:
        raise ConfigError(f"{kind.__name__} has no commands")
    migrations = {version for version, _ in kind._trioraft_migrations.steps}
    versions = sorted({version for method in methods for version in method.bodies})
    if migrations:
        later = {
            version for version in (*migrations, kind._trioraft_newest) if version > versions[0]
        }
        versions = sorted({*versions, *later})
    steps: list[list[Any]] = []
    time, reached = 0.0, 1
    while len(steps) < examples:
        method = rng.choice(methods)
        in_use = versions[len(steps) * len(versions) // examples]
        if migrations and in_use > reached:
            reached = in_use
            steps.append([UPGRADE, in_use, {}, time])
            continue
        version = method.in_use(in_use)
        if version is None:
            if all(each.in_use(in_use) is None for each in methods):
                raise ConfigError(f"{kind.__name__} has no command in version {in_use}")
            continue
        time += rng.choice((0.0, 0.5, 30.0))
        steps.append([method.name, version, _draw_arguments(method.bodies[version], rng), time])
    return steps


def _draw_questions(kind: type[Replicated], rng: random.Random) -> list[Any]:
    """Draw some calls of each query. A query for whose arguments no values come to mind is left
    out.
    """
    questions = []
    for method in kind._trioraft_methods.values():
        if isinstance(method, Query):
            with contextlib.suppress(ConfigError):
                questions += [[method.name, _draw_arguments(method.body, rng)] for _ in range(3)]
    return questions


def _draw_arguments(body: Body, rng: random.Random) -> dict[str, Any]:
    hints = typing.get_type_hints(body.function)
    return {
        name: pack(
            _draw_value(hints.get(name, Any), rng, f"argument {name!r} of {body.name}()"), ""
        )
        for name in body.names
    }


def _draw_value(hint: Any, rng: random.Random, where: str) -> Any:
    """Draw a plain value for an annotation, from few ones: commands should meet each other's."""
    origin, parts = typing.get_origin(hint), typing.get_args(hint)
    draws: dict[Any, Any] = {
        int: lambda: rng.choice(_NUMBERS),
        float: lambda: rng.choice(_NUMBERS) / 2,
        bool: lambda: rng.random() < 0.5,
        str: lambda: rng.choice(_TEXTS),
        bytes: lambda: rng.choice(_TEXTS).encode(),
        NoneType: lambda: None,
        None: lambda: None,
        Any: lambda: rng.choice([rng.choice(_NUMBERS), rng.choice(_TEXTS), None]),
        object: lambda: rng.choice(_TEXTS),
    }
    if isinstance(hint, TypeVar):
        return _draw_value(Any, rng, where)
    if origin in (typing.Union, UnionType):
        return _draw_value(rng.choice(parts), rng, where)
    if origin is Literal:
        return rng.choice(parts)
    if origin is typing.Annotated:
        return _draw_value(parts[0], rng, where)
    size = rng.randrange(4)
    if (origin or hint) is list:
        return [_draw_value(parts[0] if parts else Any, rng, where) for _ in range(size)]
    if (origin or hint) is tuple:
        if parts and parts[-1] is not Ellipsis:
            return tuple(_draw_value(part, rng, where) for part in parts)
        return tuple(_draw_value(parts[0] if parts else Any, rng, where) for _ in range(size))
    if (origin or hint) is dict:
        key, value = parts or (str, Any)
        return {_draw_value(key, rng, where): _draw_value(value, rng, where) for _ in range(size)}
    if hint not in draws:
        raise ConfigError(f"no value for {where} comes to mind: pass `commands` to check()")
    return draws[hint]()
