"""The child process of `check`: ``python -m trioraft.testing._replica``.

It reads one CBOR request from standard input, runs the commands on each replica, and writes one
CBOR response to standard output. The response has a `Row` per replica and command.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import importlib.util
import itertools
import math
import sys
import tempfile
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from queue import Queue, SimpleQueue
from types import CodeType, FunctionType, NoneType
from typing import Any, Final, TypeAlias

from .._errors import ResultError, WireError
from .._machine import ApplyContext, StateMachine
from .._platform import signature_of
from ..objects import ReplicatedDatabase
from ..replicated import (
    Call,
    Method,
    Replicated,
    begin_journal,
    calls_of,
    digest_attributes,
    freeze_attributes,
    logged_bodies,
    open_answer,
    read_attributes,
)
from ..replicated._methods import UPGRADE
from ..wire import decode_value, encode_value
from ._post import MESSAGES, TIMERS, TRIAL, Due, Post, digest_deferred, run_trial, show_part
from ._secrets import noting_secrets, without_secrets
from ._watcher import CallWatcher

Row: TypeAlias = tuple[bytes, dict[str, bytes], list[str], list[str], str, list[str], list[Any]]
"""The record of one command: its encoded result, a digest per attribute, the nondeterministic
functions it called, its side effects, a description of what it changed before it raised, the
nondeterministic calls of validators and conversion hooks, and the command itself: its name,
version, packed arguments and time, the position of its object, and whether it was given.
"""

_QUERY_EVERY: Final = 20
"""All queries run at this interval, in commands."""

_CAUSED_MAX: Final = 5
_CAUSED_LAST_MAX: Final = 30
"""The most messages and timers that run between two given commands, and after the last one. They
may cause each other without end.
"""

_SIDE_EFFECT_EVENTS: Final = (
    "os.", "shutil.", "smtplib.", "socket.connect", "socket.sendto", "sqlite3.connect",
    "subprocess.Popen", "urllib.Request",
)  # fmt: skip
"""Prefixes of the audit events that indicate a side effect outside the process."""

_HARMLESS: Final = frozenset({"os.listdir", "os.scandir", "os.walk", "os.fwalk"})

Shared: TypeAlias = dict[str, tuple[Mapping[str, Any], str]]
"""Process-wide state that a method body could change: display name -> (namespace, key)."""


class _SideEffects:
    """Detects side effects of a method body outside its object."""

    def __init__(self) -> None:
        self._effects: list[str] | None = None
        sys.addaudithook(self._on_audit_event)

    def _on_audit_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self._effects is None:
            return
        if event == "open" and {*str(arguments[1])} & {*"wax+"}:
            self._effects.append(f"writes to the file {arguments[0]!r}")
        elif event.startswith(_SIDE_EFFECT_EVENTS) and event not in _HARMLESS:
            self._effects.append(f"has a side effect outside the process ({event})")

    @contextmanager
    def watching(self, shared: Shared) -> Iterator[list[str]]:
        """Yield a list that describes the block's side effects once the block has exited."""
        before = [_fingerprint(namespace.get(key)) for namespace, key in shared.values()]
        effects = self._effects = []
        try:
            yield effects
        finally:
            self._effects = None
            for (name, (namespace, key)), fingerprint in zip(shared.items(), before, strict=True):
                if _fingerprint(namespace.get(key)) != fingerprint:
                    effects.append(f"changes {name}, which all objects in a process share")


def find_shared(kind: type[Replicated]) -> Shared:
    """Return state that a body could change by mistake: class attributes, default arguments, and
    the globals that its methods refer to.
    """
    found: Shared = {}
    functions: list[FunctionType] = []
    for base in kind.__mro__[: kind.__mro__.index(Replicated)]:
        for key, value in vars(base).items():
            if not key.startswith(("__", "_trioraft")):
                found[f"{base.__name__}.{key}"] = vars(base), key
                functions += _functions_of(value)
    for function in functions:  # the list grows during the loop
        for parameter in signature_of(function).parameters.values():
            name = f"the default of {parameter.name!r} in {function.__qualname__}()"
            found[name] = {"": parameter.default}, ""
        for key in _names_in(function.__code__):
            found[f"the global {key}"] = function.__globals__, key
            value = function.__globals__.get(key)
            if isinstance(value, FunctionType) and value.__module__ == kind.__module__:
                functions += [value] if value not in functions else []
    return found


def _functions_of(value: Any) -> list[FunctionType]:
    """Return the functions that a class attribute wraps."""
    parts = [value, getattr(value, "fget", None), getattr(value, "__func__", None)]
    if isinstance(value, Method):
        parts += [body.function for body in value.bodies.values()]
    return [part for part in parts if isinstance(part, FunctionType)]


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


_FINGERPRINTED: Final = (
    *(NoneType, bool, int, float, str, bytes, tuple),
    *(list, dict, set, bytearray, deque, itertools.count),
)


def _fingerprint(value: Any) -> str:
    """Return a fingerprint of a value, or an empty string for unsupported types."""
    if isinstance(value, Queue | SimpleQueue):
        return str(value.qsize())
    return repr(value) if isinstance(value, _FINGERPRINTED) else ""


@functools.cache
def _side_effects() -> _SideEffects:
    return _SideEffects()  # cached, because an audit hook cannot be removed


def load_class(module: str, file: str, name: str) -> type[Replicated]:
    """Import a class by module name, falling back to the module's file."""
    try:
        found = importlib.import_module(module)
    except ImportError:
        spec = importlib.util.spec_from_file_location(module, file)
        if spec is None or spec.loader is None:
            raise
        found = sys.modules[module] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(found)
    kind: Any = found
    for part in name.split("."):
        kind = getattr(kind, part)
    return kind  # type: ignore[no-any-return]  # the caller has checked it


def make_object(kind: type[Replicated], *, reverse: bool) -> Replicated:
    """Create a fresh object. A database gets a temporary directory.

    Args:
        reverse: make a database return rows in reverse order for queries without ORDER BY.
    """
    if not issubclass(kind, ReplicatedDatabase):
        machine = kind()
        if kind._trioraft_is_strict:
            begin_journal(machine)
        return machine
    database = kind(tempfile.mkdtemp())
    database.stored_index()
    if reverse:
        database._trioraft_database.writer.execute("PRAGMA reverse_unordered_selects = ON")
    return database


def digest_state(machine: Replicated, index: int) -> dict[str, bytes]:
    """Return a digest of each attribute, or of each table of a database."""
    if isinstance(machine, ReplicatedDatabase):
        machine.store_state(index, (), replace=False)
        digests: Any = machine.digest()
        return digests()  # type: ignore[no-any-return]  # small databases always have a digest
    attributes, name = read_attributes(machine, Replicated), type(machine).__name__
    if type(machine).save is Replicated.save:
        return digest_attributes(freeze_attributes(attributes, name), name, type(machine))
    found: dict[str, bytes] = {}
    for each, value in attributes.items():
        with contextlib.suppress(WireError):  # cannot be compared directly
            found |= digest_attributes({each: _make_plain(value)}, name, type(machine))
    return found


def _make_plain(value: Any) -> Any:
    """Convert collections to serializable values, sorting sets. Other values are unchanged."""
    if isinstance(value, set | frozenset):
        return sorted(map(repr, value))
    if isinstance(value, dict):
        return {key: _make_plain(item) for key, item in value.items()}
    return [*map(_make_plain, value)] if isinstance(value, list | tuple | deque) else value


def run_queries(machine: Replicated, queries: list[Any], index: int) -> list[str]:
    """Run the queries, and describe any state change or missing attribute."""
    effects = []
    for name, arguments in queries:
        before = digest_state(machine, index)
        with contextlib.suppress(Exception):  # a query may raise
            try:
                machine.query([name, arguments])
            except AttributeError as error:
                if error.obj is machine and machine._trioraft_migrations.steps:
                    effects.append(f"queries {name}(), which raises AttributeError: {error}")
        after = digest_state(machine, index)
        changed = [each for each in {*before, *after} if before.get(each) != after.get(each)]
        effects += [
            f"calls the query {name}(), which changes attribute {each!r}" for each in changed
        ]
    return effects


class Replica:
    """One replica of each object of the program."""

    def __init__(
        self,
        groups: list[tuple[Any, type[Replicated], list[Any]]],
        *,
        node_id: int,
        restore_every: int,
        has_trials: bool,
        reverse: bool,
    ) -> None:
        """
        Args:
            groups: the address and class of each object, and the queries to run on it periodically,
                as pairs of name and packed arguments.
            restore_every: restore an object from a snapshot at this interval, in commands. 0 means
                never.
            has_trials: run each command twice from one state, as a transaction does.
            reverse: see `make_object`.
        """
        addresses, self._kinds, self._queries = zip(*groups, strict=True)
        self._node_id, self._restore_every = node_id, restore_every
        self._has_trials, self._reverse = has_trials, reverse
        self._machines = [make_object(kind, reverse=reverse) for kind in self._kinds]
        self._shared = [*map(find_shared, self._kinds)]
        self._bodies = {
            body.function.__code__ for kind in self._kinds for body in logged_bodies(kind).values()
        }
        self._post = Post(addresses, self._machines)
        self._counts = [0] * len(groups)
        self._states: dict[int, dict[str, bytes]] = {}

    def run(self, commands: list[Any]) -> Iterator[Row]:
        """Run commands, and the messages and timers that they cause.

        Args:
            commands: lists of name, version, packed arguments, time, and position of the object.
        """
        now = 0.0
        for name, version, arguments, time, target in commands:
            yield from self._run_caused(now, time, _CAUSED_MAX)
            yield self._apply(Due(target, Call(name, version, arguments), time), is_given=True)
            now = time
        yield from self._run_caused(now, math.inf, _CAUSED_LAST_MAX)

    def _run_caused(self, now: float, until: float, limit: int) -> Iterator[Row]:
        for due in itertools.islice(self._post.take(now, until), limit):
            row = self._apply(due, is_given=False)
            self._post.report(due, row[0])
            yield row

    def _apply(self, due: Due, *, is_given: bool) -> Row:
        target, call = due.target, due.call
        number, watch = self._counts[target], CallWatcher(self._bodies)
        self._counts[target] = index = number + 1
        context = ApplyContext(target + 1, index, 1, self._node_id, due.time)
        if self._restore_every and index % self._restore_every == 0:
            self._restore(target, number, watch)
        machine, trial = self._machines[target], None
        if (exchange := calls_of(machine).state.exchange) is not None:
            exchange._failure = due.failure
        pending = digest_deferred(machine)
        can_undo = type(machine).store_state is StateMachine.store_state
        if self._has_trials and can_undo and call.name != UPGRADE:
            trial = run_trial(machine, call, context)
        with _side_effects().watching(self._shared[target]) as effects, watch.watching():
            answer = machine.apply(call, context)
        if (number % _QUERY_EVERY == 0 or call.name == UPGRADE) and not isinstance(
            machine, ReplicatedDatabase
        ):
            effects += run_queries(machine, self._queries[target], index)
        state, partial_change = digest_state(machine, index) | digest_deferred(machine), ""
        has_changed = target in self._states and state != self._states[target] | pending
        if has_changed and (error := _error_of(machine, call.name, answer)):
            # A command may legitimately expire items before it raises. That happens only once, so
            # repeat the command and report only what changes again.
            machine.apply(call, context)
            before, state = state, digest_state(machine, index) | digest_deferred(machine)
            if changed := [show_part(each) for each in state if state[each] != before.get(each)]:
                partial_change = f"raises {error} after changing {', '.join(changed)}"
        self._states[target] = {key: state[key] for key in state if key not in (MESSAGES, TIMERS)}
        if trial not in (None, answer):
            state[TRIAL] = b""
        step = [*call, due.time, target, is_given]
        return answer, state, [*watch.seen], effects, partial_change, [*watch.in_conversion], step

    def _restore(self, target: int, index: int, watch: CallWatcher) -> None:
        kind, old = self._kinds[target], self._machines[target]
        machine = self._machines[target] = make_object(kind, reverse=self._reverse)
        # Without custom `save` and `load`, only conversion hooks run application code here.
        is_default = (kind.save, kind.load) == (Replicated.save, Replicated.load)
        with watch.watching() if is_default else contextlib.nullcontext():
            records = [decode_value(encode_value(record)) for record in old.snapshot()]
            machine.restore(iter(records))
        if isinstance(machine, ReplicatedDatabase):
            machine.store_state(index, (), replace=True)


def _error_of(machine: Replicated, name: str, answer: bytes) -> str:
    """Return the class name of the error that a command raised, or an empty string."""
    try:
        open_answer(answer, machine.declared_errors, name, 0)
    except ResultError:  # the result is not serializable
        return ""
    except Exception as error:  # noqa: BLE001  # a body may raise anything
        return str(getattr(error, "class_name", type(error).__name__))
    return ""


def main() -> None:
    """Serve the request on standard input."""
    given = decode_value(sys.stdin.buffer.read())
    tempfile.tempdir = given["directory"]
    sys.path[:] = given["path"]
    groups = [(address, load_class(*kind), queries) for address, kind, queries in given["groups"]]
    replicas, kept, secrets = [], [], {*(given["secrets"] or ())}
    for node_id, (restore_every, has_trials) in enumerate(given["replicas"], 1):
        replica = Replica(
            groups,
            node_id=node_id,
            restore_every=restore_every,
            has_trials=has_trials,
            reverse=given["reverse"],
        )
        with noting_secrets(secrets):
            rows = [*replica.run(given["commands"])]
        if given["secrets"] is not None:
            for *_, step in rows:
                step[2] = without_secrets(step[2], secrets)
        replicas.append([*map(list, rows)])
        kept.append([object() for _ in range(9973)])  # shifts later memory addresses
    sys.stdout.buffer.write(encode_value(replicas))


if __name__ == "__main__":
    main()
