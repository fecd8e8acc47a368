"""Replicas in a process of their own, for `check`: ``python -m trioraft.testing._replica``.

The process reads one CBOR value from standard input, runs the commands on each replica, and writes
one CBOR value to standard output. For each replica that is a row for each command: the answer, the
digests of all attributes, the functions that the body has called although no body should, what it
has done outside of the object, and what it had changed when it raised.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import importlib.util
import inspect
import itertools
import sys
import tempfile
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from queue import Queue, SimpleQueue
from types import CodeType, FrameType, FunctionType, NoneType
from typing import Any, Final, TypeAlias

from .._errors import ResultError, WireError
from .._machine import ApplyContext
from ..objects import ReplicatedDatabase
from ..replicated import (
    Call,
    Method,
    Replicated,
    digest_attributes,
    freeze_attributes,
    open_answer,
    read_attributes,
)
from ..replicated._methods import UPGRADE
from ..wire import decode_value, encode_value

_FOREIGN: Final = frozenset(
    {
        "time.time", "time.time_ns", "time.monotonic", "time.perf_counter", "time.localtime",
        "time.gmtime", "datetime.now", "datetime.utcnow", "datetime.today", "date.today",
        "posix.urandom", "posix.getpid", "posix.getcwd", "_random.random", "Random.random",
        "Random.getrandbits", "SystemRandom.random", "io.open", "_io.open", "builtins.open",
        "_socket.gethostname", "builtins.id", "posix.listdir", "posix.stat", "uuid.uuid1",
    }
)  # fmt: skip
"""Functions whose results differ between processes."""


Row: TypeAlias = tuple[bytes, dict[str, bytes], list[str], list[str], str]
"""What one command did: see above."""

_ASKED_EVERY: Final = 20
"""So many commands are between two times at which all queries are asked."""


class _Watch:
    """Notes which of `_FOREIGN` the body of a command calls."""

    def __init__(self) -> None:
        self.seen: dict[str, None] = {}

    def __call__(self, _frame: FrameType, event: str, function: Any) -> None:
        if event == "c_call":
            owner = getattr(function, "__self__", None)
            where = getattr(owner, "__name__", type(owner).__name__)
            name = f"{where}.{function.__name__}"
            if name in _FOREIGN:
                self.seen[name] = None


_ACTS: Final = (
    "os.", "shutil.", "smtplib.", "socket.connect", "socket.sendto", "sqlite3.connect",
    "subprocess.Popen", "urllib.Request",
)  # fmt: skip
"""Audit events of Python that tell of an effect outside of the process, by how they begin."""

_HARMLESS: Final = frozenset({"os.listdir", "os.scandir", "os.walk", "os.fwalk"})

Shared: TypeAlias = dict[str, tuple[Mapping[str, Any], str]]
"""What all objects in a process share, by the name that users know: a namespace, and a key there.
"""


class _Outside:
    """Notes what a body does outside of its object."""

    def __init__(self) -> None:
        self._acts: list[str] | None = None
        sys.addaudithook(self._hear)

    def _hear(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self._acts is None:
            return
        if event == "open" and {*str(arguments[1])} & {*"wax+"}:
            self._acts.append(f"writes to the file {arguments[0]!r}")
        elif event.startswith(_ACTS) and event not in _HARMLESS:
            self._acts.append(f"does something outside of the process ({event})")

    @contextmanager
    def watching(self, shared: Shared) -> Iterator[list[str]]:
        """Yield a list that has, at the end of the block, what was done in it."""
        before = [_picture(namespace.get(key)) for namespace, key in shared.values()]
        acts = self._acts = []
        try:
            yield acts
        finally:
            self._acts = None
            for (name, (namespace, key)), picture in zip(shared.items(), before, strict=True):
                if _picture(namespace.get(key)) != picture:
                    acts.append(f"changes {name}, which all objects in a process share")


def find_shared(kind: type[Replicated]) -> Shared:
    """Return what a body could change by mistake: attributes of the class, the defaults of its
    methods, and the global variables that they name.
    """
    found: Shared = {}
    functions: list[FunctionType] = []
    for base in kind.__mro__[: kind.__mro__.index(Replicated)]:
        for key, value in vars(base).items():
            if not key.startswith(("__", "_trioraft")):
                found[f"{base.__name__}.{key}"] = vars(base), key
                functions += _functions_of(value)
    for function in functions:  # more are added on the way
        for parameter in inspect.signature(function).parameters.values():
            name = f"the default of {parameter.name!r} in {function.__qualname__}()"
            found[name] = {"": parameter.default}, ""
        for key in _names_in(function.__code__):
            found[f"the global {key}"] = function.__globals__, key
            value = function.__globals__.get(key)
            if isinstance(value, FunctionType) and value.__module__ == kind.__module__:
                functions += [value] if value not in functions else []
    return found


def _functions_of(value: Any) -> list[FunctionType]:
    """Return the functions behind an attribute of a class."""
    parts = [value, getattr(value, "fget", None), getattr(value, "__func__", None)]
    if isinstance(value, Method):
        parts += [body.function for body in value.bodies.values()]
    return [part for part in parts if isinstance(part, FunctionType)]


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


_PICTURED: Final = (
    *(NoneType, bool, int, float, str, bytes, tuple),
    *(list, dict, set, bytearray, deque, itertools.count),
)


def _picture(value: Any) -> str:
    """Return a text that changes with a value, as far as that can be seen."""
    if isinstance(value, Queue | SimpleQueue):
        return str(value.qsize())
    return repr(value) if isinstance(value, _PICTURED) else ""


@functools.cache
def _outside() -> _Outside:
    return _Outside()  # once, because Python never forgets an audit hook


def load_class(module: str, file: str, name: str) -> type[Replicated]:
    """Import a class by the name of its module, or else from its file."""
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
    """Make a fresh object; a database in a temporary directory.

    Args:
        reverse: a database gives rows in the opposite order where no order is asked for.
    """
    if not issubclass(kind, ReplicatedDatabase):
        return kind()
    machine = kind(tempfile.mkdtemp())
    machine.stored_index()
    if reverse:
        machine._trioraft_database.writer.execute("PRAGMA reverse_unordered_selects = ON")
    return machine


def digest_state(machine: Replicated, index: int) -> dict[str, bytes]:
    """Return a digest of each attribute, or of each table."""
    if isinstance(machine, ReplicatedDatabase):
        machine.store_state(index, (), replace=False)
        digests: Any = machine.digest()
        return digests()  # type: ignore[no-any-return]  # a small database has a digest to make
    attributes, name = read_attributes(machine, Replicated), type(machine).__name__
    if type(machine).save is Replicated.save:
        return digest_attributes(freeze_attributes(attributes, name), name)
    found: dict[str, bytes] = {}
    for each, value in attributes.items():
        with contextlib.suppress(WireError):  # such an attribute shows in answers only
            found |= digest_attributes({each: _make_plain(value)}, name)
    return found


def _make_plain(value: Any) -> Any:
    """Return a collection as plain values, without the order of sets. Others stay as they are."""
    if isinstance(value, set | frozenset):
        return sorted(map(repr, value))
    if isinstance(value, dict):
        return {key: _make_plain(item) for key, item in value.items()}
    return [*map(_make_plain, value)] if isinstance(value, list | tuple | deque) else value


def ask_all(machine: Replicated, questions: list[Any], index: int) -> list[str]:
    """Ask queries, and return what they have changed."""
    acts = []
    for name, arguments in questions:
        before = digest_state(machine, index)
        with contextlib.suppress(Exception):  # an error is an answer, too
            try:
                machine.query([name, arguments])
            except AttributeError as error:
                if error.obj is machine and machine._trioraft_migrations.steps:
                    acts.append(f"queries {name}(), which raises AttributeError: {error}")
        after = digest_state(machine, index)
        changed = [each for each in {*before, *after} if before.get(each) != after.get(each)]
        acts += [f"asks {name}(), and that query changes attribute {each!r}" for each in changed]
    return acts


def run_commands(
    kind: type[Replicated],
    commands: list[Any],
    restore_every: int,
    *,
    questions: list[Any],
    node_id: int,
    reverse: bool = False,
) -> list[Row]:
    """Run commands on a fresh object.

    Args:
        commands: each is a name, a version, packed arguments, and a time.
        restore_every: after so many commands, a new object takes over from a snapshot. 0: never.
        questions: queries that are asked now and then: name and packed arguments.
        reverse: see `make_object`.
    """
    machine, shared = make_object(kind, reverse=reverse), find_shared(kind)
    rows: list[Row] = []
    for number, (name, version, arguments, time) in enumerate(commands):
        if restore_every and number % restore_every == restore_every - 1:
            records = [decode_value(encode_value(record)) for record in machine.snapshot()]
            machine = make_object(kind, reverse=reverse)
            machine.restore(iter(records))
            if isinstance(machine, ReplicatedDatabase):
                machine.store_state(number, (), replace=True)
        context, watch = ApplyContext(1, number + 1, 1, node_id, time), _Watch()
        with _outside().watching(shared) as acts:
            sys.setprofile(watch)
            try:
                answer = machine.apply(Call(name, version, arguments), context)
            finally:
                sys.setprofile(None)
        if (number % _ASKED_EVERY == 0 or name == UPGRADE) and not isinstance(
            machine, ReplicatedDatabase
        ):
            acts += ask_all(machine, questions, number + 1)
        state, half_change = digest_state(machine, number + 1), ""
        if rows and state != rows[-1][1] and (error := _error_of(machine, name, answer)):
            # A command may let things expire before it raises. They do so only once.
            machine.apply(Call(name, version, arguments), context)
            before, state = state, digest_state(machine, number + 1)
            if changed := [repr(each) for each in state if state[each] != before.get(each)]:
                half_change = f"raises {error} after it has changed {', '.join(changed)}"
        rows.append((answer, state, list(watch.seen), acts, half_change))
    return rows


def _error_of(machine: Replicated, name: str, answer: bytes) -> str:
    """Return the class of the error that the body of a command raised. Empty: it did not raise."""
    try:
        open_answer(answer, machine.declared_errors, name, 0)
    except ResultError:  # its result cannot travel
        return ""
    except Exception as error:  # noqa: BLE001  # bodies raise any error
        return str(getattr(error, "class_name", type(error).__name__))
    return ""


def main() -> None:
    """Do what standard input says."""
    given = decode_value(sys.stdin.buffer.read())
    tempfile.tempdir = given["directory"]
    sys.path[:] = given["path"]
    kind = load_class(*given["class"])
    replicas, kept = [], []
    for node_id, restore_every in enumerate(given["restore_every"], 1):
        rows = run_commands(
            kind,
            given["commands"],
            restore_every,
            questions=given["questions"],
            node_id=node_id,
            reverse=given["reverse"],
        )
        replicas.append([list(row) for row in rows])
        kept.append([object() for _ in range(9973)])  # so that new objects lie elsewhere
    sys.stdout.buffer.write(encode_value(replicas))


if __name__ == "__main__":
    main()
