"""`check`: finds nondeterminism in a `Replicated` class, without a cluster.

The same commands run on several replicas in two child processes. Like real replicas, they differ in
set order (`PYTHONHASHSEED`), clock readings, memory addresses, and whether their state came from
the log or from a snapshot. Results and attributes are compared after each command. Which replica
diverges indicates the cause.

Messages are delivered and timers fire between the commands. One replica runs each command twice
from one state, as a transaction does.

A second pass uses results of the first as arguments, to cover ids and tokens that commands
generate.

Each process also detects side effects outside the object. A method body must have none, because
every replica runs it, and runs it again when it replays its log. `_watcher` detects validators and
conversion hooks that read the clock, randomness or the environment.
"""

from __future__ import annotations

import contextlib
import heapq
import inspect
import os
import random
import subprocess
import sys
import tempfile
import warnings
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import NoneType
from typing import Any, Final, TypeAlias

from .._errors import CommandFailedError, ConfigError, WireError, repr_of
from ..replicated import Body, Method, Query, Replicated, commands_of, open_answer
from ..replicated._methods import UPGRADE
from ..replicated.values._conversion._scalars import Choice
from ..replicated.values._typed import is_typed
from ..wire import decode_value, encode_value
from ._arguments import converter_of, pack_argument, pack_arguments, show_arguments
from ._examples import ATTEMPTS, NoExampleError, draw
from ._post import MESSAGES, TIMERS, show_part
from ._secrets import Secrets, noting_secrets
from ._tracebacks import show_own_frames
from ._violation import PropertyViolation

_TIMEOUT: Final = 120.0
"""Timeout for each child process, in seconds."""

_RECENT_RESULTS: Final = 5
"""How many recent results of each type are candidates for arguments."""

_SNAPSHOT_EVERY: Final = 3
"""One replica is restored from a snapshot at this interval, in commands."""

_PROCESSES: Final = {
    "1": [[0, False], [0, False], [_SNAPSHOT_EVERY, False]],
    "2": [[0, False], [0, True]],
}
"""The replicas of each child process, by its `PYTHONHASHSEED`: the interval at which a replica is
restored from a snapshot, and whether it runs trials.
"""

Groups: TypeAlias = list[tuple[Any, type[Replicated], list[Any]]]
"""The address and class of each object, and the queries to run on it."""

_LAYOUT: Final = (
    "__init__ must set the state of version 1, and a command or query that uses a migrated"
    " attribute needs a body for each side of the migration"
)

_VALIDATORS: Final = "validators are deterministic"
_VALIDATORS_ADVICE: Final = (
    "Conversion hooks, and the validators of a value that a command creates, run on every replica"
    " and again on log replay, when the outcome may differ. Create the value in the caller, or"
    " compare with `context.time` in the command"
)

_CAUSES: Final = {
    1: "the clock, randomness, `context.node_id`, or addresses in memory (`id`, a default `repr`):"
    " pass such values as arguments",
    3: "the order of a set, of rows without ORDER BY, or `hash`: sort first, or use a dict",
    2: "state that is not in the snapshot, or is restored differently: make `save` and `load`"
    " preserve all attributes",
    4: "state that survives `load`. A transaction runs a command, undoes it with `load`, and runs"
    " it again: make `load` replace all state",
}
"""The likely cause if a replica diverges from replica 0. Replicas 0 to 2 share a process.

NB: the order matters. Randomness makes every replica diverge, so it is ruled out first. Set order
comes next, because restoring a snapshot can change it too.
"""


def check(
    kind: type[Replicated] | Mapping[Any, type[Replicated]],
    commands: Sequence[tuple[str, dict[str, Any]] | tuple[Any, str, dict[str, Any]]] | None = None,
    *,
    examples: int = 200,
    seed: int = 0,
) -> None:
    """Check a `Replicated` class for nondeterminism that would make its replicas diverge.

    Its timers and messages are compared like attributes, and their commands run too.

    Args:
        kind: the class. It must be defined at the top level of an importable module, and take no
            constructor arguments. To deliver messages between objects, pass a dict by group name or
            id: ``{"shop": Shop, "stock": Stock}``. Every second message to any other group fails.
        commands: the commands to run, as pairs like ``("add", {"job": "a"})``. The pair
            ``("upgrade", {})`` upgrades from version 1 to the newest version; without it, the
            upgrade happens first. By default, commands are generated from parameter annotations.
            They cover every version, oldest first, with migrations in between. If `kind` is a dict,
            each command starts with its group: ``("shop", "order", {"id": 1})``.
        examples: how many commands to generate for each class if `commands` is None.
        seed: the seed for generated commands and queries.

    Raises:
        PropertyViolation: replicas would diverge, a method body has a side effect, a validator or a
            conversion hook is not deterministic, a query changes the state, a migration fails, or
            a body uses an attribute that does not exist in its version. The message names the
            command, its arguments, the attribute and a remedy.
        ConfigError: the class cannot be imported, or an argument cannot be generated.
        WireError: an argument in `commands` does not fit its annotation.

    In a class that is not strict, a command that changes the state and then raises causes a
    `UserWarning`. Such a change is not rolled back, which may be intended.
    """
    __tracebackhide__ = True  # makes pytest hide this frame
    program = dict(kind) if isinstance(kind, Mapping) else {None: kind}
    if not program:
        raise ConfigError('pass at least one group, as in {"shop": Shop}')
    kinds, rng = [*program.values()], random.Random(seed)
    for each in kinds:
        _check_class(each)
    secrets: Secrets | None = None  # generated values often coincide, and need no protection
    if commands is None:
        plans = [_draw(each, examples, rng) for each in kinds]
    else:
        with noting_secrets(secrets := set()):
            plans = _given_to_each(program, commands)
    groups = [(address, each, _draw_queries(each, rng)) for address, each in program.items()]
    try:
        rows = _run_and_compare(groups, plans, secrets)
        if commands is None:
            again = [
                _with_results(each, plan, [row for row in own if row[6][5]], rng)
                for each, plan, own in zip(kinds, plans, rows, strict=True)
            ]
            if again != plans:
                for own, more in zip(rows, _run_and_compare(groups, again, None), strict=True):
                    own.extend(more)
    except PropertyViolation as violation:
        raise show_own_frames(violation) from None
    for each, own in zip(kinds, rows, strict=True):
        _report_unchanged(each, [row[1] for row in own])
        partial_changes = {row[6][0]: (row[6][2], row[4]) for row in own if row[4]}
        for name, (arguments, text) in partial_changes.items():
            warnings.warn(
                f"{_show(each, name, arguments)} {text}. The change is not rolled back: add"
                " strict=True to the class, or validate before changing state",
                stacklevel=2,
            )


def _check_class(kind: Any) -> None:
    """Raise unless `kind` is a `Replicated` class that a child process can run."""
    if not (inspect.isclass(kind) and issubclass(kind, Replicated)):
        raise ConfigError(f"check() takes a Replicated class, not {repr_of(kind)}")
    if "<locals>" in kind.__qualname__:
        raise ConfigError(
            f"{kind.__name__} is defined inside a function, and other processes cannot import it:"
            " move it to the top level of its module"
        )
    if kind.__module__ == "__main__":
        raise ConfigError(
            f"{kind.__name__} is defined in __main__, and other processes cannot import it:"
            " call check() from another file, such as a test"
        )


def _run_and_compare(
    groups: Groups, plans: list[list[Any]], secrets: Secrets | None
) -> list[list[Any]]:
    """Run each object's commands on all replicas, in the order of their times. Return the first
    replica's `_replica.Row` for each command that ran, by object.

    Raises:
        PropertyViolation: a check failed.
    """
    placed = ([[*step, target] for step in plan] for target, plan in enumerate(plans))
    with tempfile.TemporaryDirectory() as directory:
        steps = [*heapq.merge(*placed, key=lambda step: step[3])]
        replicas = _run_in(directory, groups, steps, secrets)

    def command_of(row: list[Any]) -> tuple[type[Replicated], list[Any]]:
        return groups[row[6][4]][1], row[6][:4]

    first: list[Any] = replicas[0]
    for row in first:
        kind, step = command_of(row)
        if kind._trioraft_migrations.steps:
            _check_layout(kind, step, row[0])
        _check_side_effects(kind, step, row[3])
    for rows in replicas:  # only one of them takes snapshots
        for row in rows:
            _check_conversions(*command_of(row), row[5])
    for number, cause in _CAUSES.items():
        # Replicas run the same messages and timers until they have diverged.
        for row, theirs in zip(first, replicas[number], strict=True):
            _compare(*command_of(row), row, theirs, cause)
    return [[row for row in first if row[6][4] == target] for target in range(len(groups))]


def _with_results(
    kind: type[Replicated], steps: list[Any], rows: list[Any], rng: random.Random
) -> list[Any]:
    """Return the same commands, with some arguments replaced by earlier results."""
    known: dict[type, list[Any]] = defaultdict(list)
    again = []
    for (name, version, arguments, time), row in zip(steps, rows, strict=True):
        if name == UPGRADE:
            again.append([name, version, arguments, time])
            continue
        method = commands_of(kind)[name]
        body, changed = method.bodies[version], {}
        for key, packed in arguments.items():
            converter = body.annotations.converter(key)
            wanted: Any = getattr(converter, "kind", None) if is_typed(packed) else type(packed)
            is_restricted = not is_typed(packed) and any(
                isinstance(each, Choice) for each in converter.reachable()
            )
            if known[wanted] and not is_restricted and rng.random() < 0.5:
                value = rng.choice(known[wanted][-_RECENT_RESULTS:])
                with contextlib.suppress(WireError):  # a result need not be a valid argument
                    changed[key] = pack_argument(kind, method, body, key, value)
        again.append([name, version, arguments | changed, time])
        with contextlib.suppress(Exception):  # a failed command has no result to reuse
            answer = open_answer(row[0], kind.declared_errors, name, 0, body)
            for value in answer if type(answer) in (tuple, list) else (answer,):
                if type(value) not in (NoneType, float, list, tuple, dict):
                    known[type(value)].append(value)
    return again


def _report_unchanged(kind: type[Replicated], states: list[dict[str, bytes]]) -> None:
    """Report attributes that no command changed, because the check did not cover them."""
    names = {*states[0]} - {MESSAGES, TIMERS} if states else set()
    same = [name for name in names if len({state.get(name) for state in states}) == 1]
    if same:
        shown = ", ".join(map(repr, sorted(same)))
        text = f"check({kind.__name__}): no command changed {shown}: pass `commands` that do"
        print(text, file=sys.stderr)


def _check_layout(kind: type[Replicated], step: list[Any], answer: bytes) -> None:
    """Raise if a migration failed, or a command used an attribute that its version lacks."""
    name, version, arguments, _ = step
    try:
        open_answer(answer, kind.declared_errors, name, 0)
    except CommandFailedError as error:
        if name == UPGRADE:
            raise PropertyViolation(
                "migrations succeed",
                f"{error.text}. The log is replayed on top of what __init__ sets, so that must be"
                " the state of version 1",
            ) from None
        if error.class_name == "AttributeError" and f"'{kind.__name__}' object" in error.text:
            raise PropertyViolation(
                "bodies fit the state",
                f"{_show(kind, name, arguments)} in version {version}: {error.text}. {_LAYOUT}",
            ) from None
    except Exception:  # noqa: BLE001  # any declared error is a legitimate result
        return


def _check_side_effects(kind: type[Replicated], step: list[Any], effects: list[str]) -> None:
    """Raise if a method body had a side effect, or a query changed the state."""
    if not effects:
        return
    name, version, arguments, _ = step
    text = f"{_show(kind, name, arguments)} in version {version}"
    if effects[0].startswith("queries"):
        raise PropertyViolation(
            "bodies fit the state", f"after {text}, a client {effects[0]}. {_LAYOUT}"
        )
    if effects[0].startswith("calls"):
        raise PropertyViolation(
            "queries change nothing",
            f"after {text}, a client {effects[0]}. Only the queried replica would change:"
            " make it a command",
        )
    raise PropertyViolation(
        "no effects outside",
        f"{text} {effects[0]}. Every replica would do this, and again on log replay. Keep state in"
        " attributes that __init__ sets, and perform side effects in the caller after the command"
        " returns",
    )


def _check_conversions(kind: type[Replicated], step: list[Any], calls: list[str]) -> None:
    """Raise if a validator or a conversion hook called a nondeterministic function."""
    if calls:
        name, _, arguments, _ = step
        raise PropertyViolation(
            _VALIDATORS, f"during {_show(kind, name, arguments)}, {calls[0]}. {_VALIDATORS_ADVICE}"
        )


def _show(kind: type[Replicated], name: str, arguments: dict[str, Any]) -> str:
    return f"{kind.__name__}.{name or 'upgrade'}({show_arguments(arguments)})"


def _compare(
    kind: type[Replicated], step: list[Any], one: list[Any], other: list[Any], cause: str
) -> None:
    """Raise if two replicas diverged after the same command."""
    names = sorted(name for name in {*one[1], *other[1]} if one[1].get(name) != other[1].get(name))
    if one[0] == other[0] and not names:
        return
    name, version, arguments, _ = step
    what = [show_part(each, "attribute ") for each in names] or ["its result"]
    called = [f"{each}()" for each in {**dict.fromkeys(one[2]), **dict.fromkeys(other[2])}]
    text = (
        f"after {_show(kind, name, arguments)} in version {version}, {' and '.join(what)} would"
        f" differ between replicas. It depends on {cause}"
    )
    if called:
        text += f". The body calls {', '.join(called)}"
    if any(map(is_typed, arguments.values())):
        text += ". The cause can also be in a conversion hook of an argument"
    raise PropertyViolation("replicas equal", text)


def _run_in(directory: str, groups: Groups, steps: list[Any], secrets: Secrets | None) -> list[Any]:
    """Run the commands on all replicas, and return each replica's rows. Unless `secrets` is None,
    the arguments in the rows have those masked, and the secrets that commands convert.
    """
    described = [[address, _locate(kind), queries] for address, kind, queries in groups]
    path = os.pathsep.join([str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH", "")])
    children: list[subprocess.Popen[bytes]] = []
    rows: list[Any] = []
    try:
        for hash_seed, replicas in _PROCESSES.items():
            given = {
                "path": [each or str(Path.cwd()) for each in sys.path],
                "groups": described,
                "commands": steps,
                "secrets": None if secrets is None else [*secrets],
                "replicas": replicas,
                "reverse": bool(children),
                "directory": directory,
            }
            variables = {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": path.rstrip(os.pathsep)}
            with tempfile.TemporaryFile() as request:  # unlike a pipe, never blocks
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
                names = " or ".join(dict.fromkeys(kind.__name__ for _, kind, _ in groups))
                raise ConfigError(f"{names} failed in a child process: {last}")
            rows += decode_value(output)
    finally:
        for child in children:
            child.kill()
            child.communicate()
    return rows


def _locate(kind: type[Replicated]) -> list[str]:
    """Return the arguments of `_replica.load_class`."""
    file = getattr(sys.modules[kind.__module__], "__file__", None) or ""
    return [kind.__module__, file, kind.__qualname__]


# --- generating commands --------------------------------------------------------------------------


def _given_to_each(program: dict[Any, type[Replicated]], commands: Sequence[Any]) -> list[Any]:
    """Return the steps of each object. A command's position in the list is its time."""
    if None in program:
        return [_given(program[None], dict(enumerate(commands)))]
    split: dict[Any, dict[int, Any]] = {address: {} for address in program}
    for number, command in enumerate(commands):
        match command:
            case [str() | int() as address, name, arguments] if address in split:
                split[address][number] = name, arguments
            case _:
                raise ConfigError(
                    f"a command is one of the groups {[*program]}, a name and its arguments, not"
                    f" {repr_of(command)}"
                )
    return [_given(program[address], own) for address, own in split.items()]


def _given(kind: type[Replicated], commands: dict[int, Any]) -> list[list[Any]]:
    steps: list[list[Any]] = []
    newest = kind._trioraft_newest
    in_use = 1 if ("upgrade", {}) in commands.values() else newest
    if in_use == newest and kind._trioraft_migrations.steps:
        steps.append([UPGRADE, newest, {}, 0.0])
    for number, command in commands.items():
        match command:
            case [str(name), dict(arguments)]:
                pass
            case _:
                raise ConfigError(
                    f'a command is a name and its arguments, such as ("add", {{"job": "a"}}), not'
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
        packed = pack_arguments(kind, method, method.bodies[version], (), arguments)
        steps.append([name, version, packed, float(number)])
    return steps


def _draw(kind: type[Replicated], examples: int, rng: random.Random) -> list[list[Any]]:
    """Generate commands. The active version rises along the way, as it does in a real group."""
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
        arguments = _draw_arguments(kind, method, method.bodies[version], rng)
        steps.append([method.name, version, arguments, time])
    return steps


def _draw_queries(kind: type[Replicated], rng: random.Random) -> list[Any]:
    """Generate three calls of each query, except those whose arguments cannot be generated."""
    queries = []
    for method in kind._trioraft_methods.values():
        if isinstance(method, Query):
            with contextlib.suppress(ConfigError):
                calls = [_draw_arguments(kind, method, method.body, rng) for _ in range(3)]
                queries += [[method.name, arguments] for arguments in calls]
    return queries


def _draw_arguments(
    kind: type[Replicated], method: Method[..., Any], body: Body, rng: random.Random
) -> dict[str, Any]:
    arguments = {}
    for name in body.names:
        converter = converter_of(kind, method, body, name)
        try:
            for _ in range(ATTEMPTS - 1):
                with contextlib.suppress(WireError):
                    arguments[name] = pack_argument(kind, method, body, name, draw(converter, rng))
                    break
            else:
                arguments[name] = pack_argument(kind, method, body, name, draw(converter, rng))
        except (NoExampleError, WireError) as error:
            raise ConfigError(
                f"cannot generate a value for argument {name!r} of {body.name}(): {error}. To"
                " choose the arguments, pass `commands` to check()"
            ) from None
    return arguments
