"""Exceptions in command bodies: deterministic results and process-local errors."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

import pytest

from tests.support.replicated.kit import OneLog, replay
from trioraft import CommandFailedError, Replicated, command
from trioraft._errors import TEXT_MAX
from trioraft.replicated._methods import Call, CallCodec


class Refused(Exception):
    pass


class Desk(Replicated):
    """An object whose command runs a function that the test supplies."""

    declared_errors: ClassVar[tuple[type[Exception], ...]] = (
        Refused,
        FileNotFoundError,
        RuntimeError,
    )
    act: ClassVar[Callable[[], Any]]

    def __init__(self) -> None:
        self.done = 0

    @command
    def do(self) -> int:
        self.done += 1
        type(self).act()
        return self.done


def raising(error: BaseException) -> Callable[[], Any]:
    def act() -> None:
        raise error

    return act


def while_handling(
    first: BaseException, second: Exception, *, hidden: bool = False
) -> Callable[[], Any]:
    def act() -> None:
        try:
            raise first
        except BaseException:  # noqa: BLE001  # typical user code
            if hidden:
                raise second from None
            raise second  # noqa: B904  # as above

    return act


class Mute(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


def in_a_circle() -> Exception:
    one, other = ValueError("one"), ValueError("other")
    one.__context__, other.__context__ = other, one
    one.__cause__ = one
    return one


def closes_a_generator() -> None:
    def generate() -> Iterator[int]:
        try:
            yield 1
        finally:
            raise KeyError("in the end")

    generator = generate()
    next(generator)
    generator.close()  # type: ignore[attr-defined]  # a generator has it


def raises_a_class_of_its_own() -> None:
    class Local(LookupError):
        pass

    raise Local


RESULTS: dict[str, tuple[Callable[[], Any], str, str]] = {
    "a key": (lambda: {}["nope"], "KeyError", "'nope'"),
    "an assertion": (raising(AssertionError()), "AssertionError", ""),
    "an OSError of the body": (
        raising(PermissionError("not yours")),
        "PermissionError",
        "not yours",
    ),
    "a TimeoutError of the body": (raising(TimeoutError()), "TimeoutError", ""),
    "a class in the body": (raises_a_class_of_its_own, "Local", ""),
    "no text": (raising(Mute()), "Mute", "(its text cannot be made)"),
    "a long text": (raising(ValueError("x" * 10**6)), "ValueError", "x" * TEXT_MAX),
    "a lone surrogate": (raising(ValueError("a \ud800")), "ValueError", "a ?"),
    "an object": (lambda: {}[object()], "KeyError", "<object object at 0x...>"),
    "a circle": (raising(in_a_circle()), "ValueError", "one"),
    "a group": (
        raising(ExceptionGroup("two", [ValueError(), KeyError()])),
        "ExceptionGroup",
        "two (2 sub-exceptions)",
    ),
    "a generator that is closed": (closes_a_generator, "KeyError", "'in the end'"),
    "an end of iteration": (lambda: next(iter([])), "StopIteration", ""),
    "what was handled before": (while_handling(KeyError("a"), ValueError("b")), "ValueError", "b"),
}


@pytest.mark.parametrize("name", RESULTS)
async def test_a_deterministic_exception_is_a_result_on_all_replicas(name: str) -> None:
    Desk.act, class_name, text = RESULTS[name]
    one, other = Desk(), Desk()
    log = OneLog(one, other)  # checks that both replicas return the same bytes
    with pytest.raises(CommandFailedError) as caught:
        await one.do()
    assert (caught.value.class_name, caught.value.text) == (class_name, text)
    assert f"raised {class_name} at index {len(log.log)} of group 7" in str(caught.value)
    assert one.done == other.done == 1, "what was changed before stays"


def exhausts_the_stack() -> None:
    exhausts_the_stack()


def imports_what_is_not_there() -> None:
    import no_such_module  # type: ignore[import-not-found]  # noqa: F401  # deliberate


OF_THE_PROCESS: dict[str, tuple[Callable[[], Any], type[BaseException]]] = {
    "memory": (raising(MemoryError()), MemoryError),
    "the stack": (exhausts_the_stack, RecursionError),
    "a module": (imports_what_is_not_there, ImportError),
    "the disk": (raising(OSError(errno.ENOSPC, "full")), OSError),
    "a declared class": (raising(FileNotFoundError(errno.ENOENT, "no room")), FileNotFoundError),
    "a connection": (raising(ConnectionResetError(errno.ECONNRESET, "gone")), ConnectionResetError),
    "the end": (raising(SystemExit(1)), SystemExit),
    "memory, told as something else": (
        while_handling(MemoryError(), ValueError("too much")),
        ValueError,
    ),
    "memory, hidden": (
        while_handling(MemoryError(), ValueError("too much"), hidden=True),
        ValueError,
    ),
    "memory, told as a declared error": (while_handling(MemoryError(), Refused()), Refused),
    "the end, told as something else": (
        while_handling(KeyboardInterrupt(), ValueError("b")),
        ValueError,
    ),
    "memory, among others": (
        raising(ExceptionGroup("", [ValueError(), ExceptionGroup("", [MemoryError()])])),
        ExceptionGroup,
    ),
}


@pytest.mark.parametrize("name", OF_THE_PROCESS)
def test_a_process_local_error_propagates_from_apply(name: str) -> None:
    Desk.act, kind = OF_THE_PROCESS[name]
    with pytest.raises(kind):
        replay(Desk(), CallCodec().encode(Call("do", 1, {})), 1)


async def test_a_declared_error_of_the_body_is_a_result() -> None:
    Desk.act = raising(FileNotFoundError("no such room"))
    desk = Desk()
    OneLog(desk)
    with pytest.raises(FileNotFoundError, match="no such room"):
        await desk.do()


async def test_arguments_of_a_declared_error_may_nest_as_deep_as_values_do() -> None:
    value: list[Any] = []
    for _ in range(60):
        value = [value]
        Desk.act = raising(Refused(value))
        desk = Desk()
        OneLog(desk)
        with pytest.raises(Refused):
            await desk.do()


def test_an_exception_handled_outside_the_node_is_ignored_as_context() -> None:
    """``except ImportError: trio.run(main)`` makes that error the `__context__` of every exception
    raised inside.
    """
    Desk.act = raising(ValueError("a"))
    desk = Desk()
    try:
        imports_what_is_not_there()
    except ImportError:
        assert b"ValueError" in replay(desk, CallCodec().encode(Call("do", 1, {})), 1)
