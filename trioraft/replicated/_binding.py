"""How nodes, clients and the testing tools bind a `Replicated` object, or run it alone."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, TypeVar, cast

import trio

from .._errors import ConfigError, WireError
from .._machine import ApplyContext, StateMachine
from .._types import GroupId
from ..group import (
    LocalGroup,
)
from ._body import Body
from ._caller import ObjectGroup
from ._calls import Calls
from ._methods import (
    LIBRARY_PREFIX,
)
from ._mistakes import stub_class
from ._replica import Running
from ._replicated import Replicated, pack_state
from ._state import (
    GONE,
)


def check_replicated(group_id: GroupId, machine: StateMachine) -> None:
    """Check that a replicated object can become the state machine of a group. Other state machines
    always pass.

    Raises:
        ConfigError: the object already belongs to a group, was modified after `__init__`, or has an
            attribute that cannot be snapshotted.
    """
    if not isinstance(machine, Replicated):
        return
    if machine._trioraft.group is not None:
        text = (
            f"the {type(machine).__name__} of group {group_id} was already used for group"
            f" {machine._trioraft.group.id}"
        )
        raise ConfigError(
            f"{text}: create a new object for each group, and each time a group is opened"
        )
    if machine._trioraft._machine is not machine:
        raise ConfigError(
            f"the {type(machine).__name__} of group {group_id} is a shallow copy of another object:"
            " make a new one"
        )
    if machine._trioraft_saves_attributes():
        try:
            state = pack_state(machine)
        except WireError as error:
            raise ConfigError(
                f"group {group_id}: {error}; or override `save` and `load` in"
                f" {type(machine).__name__}"
            ) from None
        _check_fresh(group_id, machine, state)


def _check_fresh(group_id: GroupId, machine: Replicated, state: dict[str, Any]) -> None:
    """Reject an object that was modified after `__init__`. All replicas must start from the same
    state, and such a change is not in the log.
    """
    initial = machine._trioraft.replica.initial
    if state == initial:
        return
    # NB: compare inside lists, where identity makes a NaN equal to itself.
    changed = next(
        name
        for name in sorted({**initial, **state})
        if [state.get(name, GONE)] != [initial.get(name, GONE)]
    )
    raise ConfigError(
        f"group {group_id}: attribute {changed!r} of {type(machine).__name__} was modified after"
        " `__init__`, but a group needs a fresh object. Pass the initial state to `__init__`, or"
        " set it with a command"
    )


def join_group(machine: StateMachine, group: ObjectGroup) -> None:
    """Bind a replicated object to the group that serves its calls. Ignore other state machines."""
    if isinstance(machine, Replicated):
        machine._trioraft.group = group
        if isinstance(group, LocalGroup):
            machine._trioraft.replica.clock = trio.lowlevel.current_clock().current_time
        # In a thread, a command may already be running when the first query is parked.
        if machine.blocking and isinstance(group, LocalGroup):
            group.parking()


T = TypeVar("T", bound=Replicated)


def make_stub(kind: type[T]) -> T:
    """Return a stateless proxy of class `kind`, for a client. Bind it with `join_group`."""
    stub = kind.__new__(cast("type[T]", stub_class(kind)))
    stub._trioraft.state.version = stub._trioraft.state.level = 0
    stub._trioraft.replica.has_history = True  # the contacted node makes a new group strict
    return stub


def calls_of(machine: Replicated) -> Calls:
    """Return the library's state for an object. This is a function because the object's public
    names belong to the user.
    """
    return machine._trioraft


def newest_version(kind: type[Replicated]) -> int:
    """Return the highest version that a class defines."""
    return kind._trioraft_newest


def library_method(machine: Replicated, name: str) -> Callable[..., Any] | None:
    """Return a method marked by `of_library`, even if a subclass has reused its name. Return None
    if the class has no such method.
    """
    method = machine._trioraft_methods.get(LIBRARY_PREFIX + name)
    return None if method is None else method.__get__(machine)


def run_alone(
    machine: Replicated, body: Body, arguments: dict[str, Any], context: ApplyContext | None
) -> Any:
    """Run a body on an object without a group, and return its result. Exceptions propagate.

    Args:
        arguments: the packed arguments.
        context: None for a query.
    """
    replica = machine._trioraft.replica
    replica._running = Running(threading.get_ident(), body.name, context)
    try:
        with machine._trioraft_alone(context):
            if replica.journal is None or context is None:
                return body.run(machine, arguments)
            return replica.journal.run(body, arguments)
    finally:
        replica._running = None
