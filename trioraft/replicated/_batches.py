"""Which objects take batches (`sessions._batcher`), and how a replica answers one of queries."""

from __future__ import annotations

import inspect
from time import perf_counter
from typing import TYPE_CHECKING, Any, Final

from .._errors import WireError
from .._machine import StateMachine
from ..sessions import BATCH_BYTES_MAX, BATCH_RESULT_BYTES, Batch, is_valid_batch, may_share
from ..wire import decode_value
from ._state import per_class

if TYPE_CHECKING:
    from ._replicated import Replicated

_QUERY_SECONDS: Final = 0.02
"""After this time, the other queries of a batch are left to requests of their own."""


@per_class
def is_built_in(kind: type[Replicated]) -> bool:
    """Whether a class is an in-memory built-in type, with no method added or overridden."""
    if kind.store_state is not StateMachine.store_state:
        return False
    return any(
        base.__module__.startswith("trioraft.objects.") for base in kind.__mro__
    ) and not any(
        _is_user_code(value)
        for base in kind.__mro__
        if base.__module__.partition(".")[0] not in ("trioraft", "builtins", "typing", "abc")
        for name, value in vars(base).items()
        if not name.startswith(("_trioraft", "__dict__", "__weakref__", "__annotate"))
    )


def hides_index(kind: type[Replicated]) -> bool:
    """Whether no program can see a class's `context.index`, and take it for a log index. Locks and
    queues hand it out as a token, and a subclass may gain a method in its next deploy.
    """
    return is_built_in(kind) and kind.__name__ in ("Counter", "Map", "Set")


def _is_user_code(value: Any) -> bool:
    if not (callable(value) or hasattr(value, "__get__")):
        return False
    # The library wraps the inherited `__init__` in each class.
    is_wrapper = inspect.isfunction(value) and hasattr(value, "noting")
    return not (is_wrapper and value.__module__.startswith("trioraft."))


def questions_in(arguments: dict[str, Any]) -> dict[int, list[Any]]:
    """Decode a batch of queries.

    Raises:
        WireError: it is malformed or too large, or has a query that is not a method.
    """
    calls: Any = arguments.get("calls")
    if not is_valid_batch(calls) or sum(map(len, calls.values())) > BATCH_BYTES_MAX:
        raise WireError("a batch of queries is malformed or too large: send them one by one")
    questions = {number: decode_value(call) for number, call in calls.items()}
    for question in questions.values():
        match question:
            case [str(name), dict()] if may_share(name):
                continue
        raise WireError("a batch can hold only the query methods of an object")
    return questions


def answer_batch(machine: Replicated, arguments: dict[str, Any]) -> Batch:
    """Run a batch of queries. Leave out those that raise, or take much time or space."""
    answers: Batch = {}
    size, end = 0, perf_counter() + _QUERY_SECONDS
    for number, question in questions_in(arguments).items():
        if perf_counter() > end:
            break
        try:
            answer = machine.query(question)
        except Exception:  # noqa: BLE001, S112  # even `Postponed`: its caller asks again, alone
            continue
        if (size := size + len(answer)) > BATCH_RESULT_BYTES:
            break
        answers[number] = answer
    return answers
