"""Watches a replica of `check` for calls of functions whose results differ between processes.

In a method body, such a call only explains a divergence that was observed. In a conversion hook, or
a validator that a command runs, it is a violation in itself: a validator that compares a date with
the clock agrees on all replicas today, and rejects the same entry when it is replayed next year.
"""

from __future__ import annotations

import dataclasses
import os
import random
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from types import CodeType, FrameType
from typing import Any, Final

import attrs

_NONDETERMINISTIC: Final = frozenset(
    {
        "time.time", "time.time_ns", "time.monotonic", "time.perf_counter", "time.localtime",
        "time.gmtime", "datetime.now", "datetime.utcnow", "datetime.today", "date.today",
        "posix.urandom", "posix.getpid", "posix.getcwd", "_random.random", "Random.random",
        "Random.getrandbits", "SystemRandom.random", "io.open", "_io.open", "builtins.open",
        "_socket.gethostname", "builtins.id", "posix.listdir", "posix.stat", "uuid.uuid1",
        "time.monotonic_ns", "time.perf_counter_ns", "_socket.getaddrinfo",
    }
)  # fmt: skip
"""Functions whose results differ between processes."""

_OFTEN_HARMLESS: Final = frozenset({"builtins.id", "time.gmtime"})
"""Those that deterministic code calls too, so that a call alone proves nothing."""

_READ_ENVIRONMENT: Final = type(os.environ).__getitem__.__code__
_SEED: Final = random.Random.seed.__code__

_INCIDENTAL: Final = frozenset({"hypothesis", "importlib", "logging", "warnings", "zoneinfo"})
"""Packages that read files or the clock without affecting their caller's result. Hypothesis does
so in a callback of the garbage collector.
"""

_LIBRARIES: Final = sys.stdlib_module_names | {
    *("trioraft", "__main__", "attr", "attrs", "msgspec", "cbor2"),
    *("pydantic", "pydantic_core", "typing_extensions", "typing_inspection"),
}


class CallWatcher:
    """A profiler hook that records calls of nondeterministic functions."""

    def __init__(self, bodies: Collection[CodeType]) -> None:
        """
        Args:
            bodies: the application's code that the library calls for other purposes than
                conversion, such as commands and migrations.
        """
        self._bodies = bodies
        self._root: FrameType | None = None
        """Frames from here outward, such as those of a test runner, are not to blame."""
        self._seeded: list[random.Random] = []
        """The generators that were given a seed in the block, and so are deterministic."""
        self.seen: dict[str, None] = {}
        """The functions that were called."""
        self.in_conversion: dict[str, None] = {}
        """A description of each call by a validator or a conversion hook."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Record the calls in the block."""
        self._root = sys._getframe(2)  # that of the `with` statement
        sys.setprofile(self)
        try:
            yield
        finally:
            sys.setprofile(None)
            self._root = None

    def __call__(self, frame: FrameType, event: str, function: Any) -> None:
        if event == "c_call":
            owner = getattr(function, "__self__", None)
            where = getattr(owner, "__name__", type(owner).__name__)
            name = f"{where}.{function.__name__}"
            if name in _NONDETERMINISTIC:
                is_seeded = any(owner is each for each in self._seeded)
                self._note(name, frame, function, name not in _OFTEN_HARMLESS and not is_seeded)
        elif event == "call" and frame.f_code is _READ_ENVIRONMENT:
            self._note("os.environ.get", frame, None, True)
        elif event == "call" and frame.f_code is _SEED and frame.f_locals["a"] is not None:
            self._seeded.append(frame.f_locals["self"])

    def _note(self, name: str, frame: FrameType, function: Any, is_proof: bool) -> None:
        caller, is_conversion = self._blame(frame, function)
        if caller:
            self.seen[name] = None
            if is_conversion and is_proof:
                self.in_conversion[f"{caller}() calls {name}()"] = None

    def _blame(self, frame: FrameType | None, callee: Any) -> tuple[str, bool]:
        """Return the application's function that is responsible for a call, if there is one, and
        whether it ran as a part of validation or conversion.
        """
        caller, is_validator, is_factory = "", False, False
        while frame is not None and frame is not self._root:
            code = frame.f_code
            package = str(frame.f_globals.get("__name__", "")).partition(".")[0]
            if package in _INCIDENTAL:
                return "", False
            if code in self._bodies:
                return caller or code.co_qualname, is_validator and not is_factory
            record = _constructed_in(frame)
            if record is not None:
                is_factory = is_factory or any(callee == each for each in _factories(record))
                is_validator = is_validator or bool(caller)
                caller = caller or type(record).__qualname__
            elif package not in _LIBRARIES:
                caller = code.co_qualname if not is_validator else caller
            is_factory = is_factory or (package == "pydantic" and code.co_name == "get_default")
            frame, callee = frame.f_back, code
        # Outside a body, the result of a default factory is replaced by the caller's value.
        return ("", False) if is_factory else (caller, True)


def _constructed_in(frame: FrameType) -> object | None:
    """Return the record that a frame initializes, if it is the constructor of one."""
    code = frame.f_code
    if code.co_name != "__init__" or not code.co_argcount:
        return None
    record = frame.f_locals.get(code.co_varnames[0])
    if type(record).__module__.partition(".")[0] in _LIBRARIES:
        return None
    marks = "__dataclass_fields__", "__attrs_attrs__", "__pydantic_validator__"
    return record if any(hasattr(type(record), mark) for mark in marks) else None


def _factories(record: Any) -> list[Any]:
    """Return the default factories of a record: the code of each, or else the factory itself."""
    found: list[Any] = []
    if dataclasses.is_dataclass(record):
        found += [field.default_factory for field in dataclasses.fields(record)]
    if attrs.has(type(record)):
        found += [getattr(field.default, "factory", None) for field in attrs.fields(type(record))]
    found += [field.default_factory for field in getattr(type(record), "model_fields", {}).values()]
    found = [getattr(each, "func", each) for each in found if callable(each)]  # unwraps `partial`
    return [getattr(each, "__code__", each) for each in found]
