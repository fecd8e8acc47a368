"""`CommandContext`: what the body of a command can do besides changing attributes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, ParamSpec

from .._errors import ConfigError, check_seconds, check_whole, repr_of
from .._features import LETTERS_LEVEL
from .._machine import ApplyContext
from .._types import GroupId
from ._checking import check_exchange
from ._methods import Command, Query
from ._waiting import check_topic
from .exchange import Exchange, MessageFailure, defer
from .values import SEPARATING

if TYPE_CHECKING:
    from ._replica import ObjectReplica

P = ParamSpec("P")

DELAY_MAX: Final = 100 * 365 * 86_400.0
_NAME_MAX: Final = 256


class CommandContext(ApplyContext):
    """What `Replicated.context` returns: an `ApplyContext` with methods for the running command.

    Timers and messages are state, like attributes: they are durable once the command is. If the
    body raises later, they are undone in a strict group, and stay in any other.
    Their methods are commands, as in ``Shop.cancel``.
    """

    _replica: ObjectReplica

    def notify(self, topic: str) -> None:
        """Wake the queries that wait for `topic`; see `NotYet`. They run after this command, unless
        it is undone. Notifications are not stored, and are cheap if nobody waits.

        Raises:
            ConfigError: `topic` is not a string.
        """
        check_topic(topic)
        self._replica.notify(self.index, topic)

    def call_later(
        self, delay: float, method: Command[P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Call a command of this object once, when `time` has advanced by `delay` seconds. With a
        negative delay, it is due at once. If the call fails, it becomes a dead letter.

        Raises:
            TypeError, WireError: the arguments do not fit the method.
            ConfigError: `delay` is beyond 100 years, or negative below feature level 5; or this
                object is a database.
            EntryTooLargeError: the arguments exceed 1 MiB.
            BusyError: the group has far too many timers. Usually, the command is rejected before
                its body runs.
        """
        self._set_timer(None, delay, method, args, kwargs)

    def set_timer(
        self, name: str, delay: float, method: Command[P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Like `call_later`, with a name of up to 256 characters. A pending timer with that name is
        replaced.
        """
        self._set_timer(_check_name("timer", name), delay, method, args, kwargs)

    def cancel_timer(self, name: str) -> None:
        """Cancel the pending timer with this name, if there is one."""
        _check_name("timer", name)
        check_exchange(self._replica._machine)
        if self._replica.state.exchange is not None:
            self._exchange()[0].cancel_timer(name)

    def send(
        self, group: GroupId | str, method: Command[P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> SentMessage:
        """Call a command of another group, given by id or name, exactly once. Messages to one
        address are applied in the order in which they were sent. The result is discarded. Without
        `SentMessage.on_error`, the message waits while its target is a full `Queue`, and becomes a
        dead letter of this group if it fails. A message to an unknown name fails at once, and one
        to an unknown id after all nodes have denied having it for 15 seconds.

        For a built-in type, name the value type, as in ``Queue[Mail].put``. A bare ``Queue.put``
        takes serializable values, but does not pass mypy.

        Raises:
            TypeError, WireError: the arguments do not fit the method.
            ConfigError: `group` is invalid, or this object is a database.
            EntryTooLargeError, BusyError: as for `call_later`.
        """
        if type(group) is int:
            check_whole("a group id", group, 0, 2**63 - 1)
        else:
            _check_name("group", group)
        call = self._defer(method, args, kwargs)
        exchange, command = self._exchange()
        return SentMessage(self, exchange.send(command, group, call, self))

    @property
    def failure(self) -> MessageFailure | None:
        """In a command that runs as the error handler of a message, why that failed."""
        return (
            None if self._replica.state.exchange is None else self._replica.state.exchange.failure
        )

    def _set_timer(self, name: str | None, delay: float, *call: Any) -> None:
        earliest = -DELAY_MAX if self._replica.state.level >= LETTERS_LEVEL else 0
        check_seconds("delay", delay, earliest, DELAY_MAX)
        delay = max(delay, 0)
        deferred = self._defer_own(*call)
        exchange, command = self._exchange()
        exchange.set_timer(command, name, self.time + delay, deferred)

    def _defer(self, method: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        if (journal := self._replica.journal) is None:
            return defer(method, args, kwargs, self._replica.state)
        with journal.paused():  # packing knows only the ordinary containers
            args, kwargs = SEPARATING.copy((args, kwargs), "an argument")
        return defer(method, args, kwargs, self._replica.state)

    def _defer_own(self, method: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        deferred, machine = self._defer(method, args, kwargs), self._replica._machine
        name = getattr(method, "_trioraft_method", method).name
        if not isinstance(machine._trioraft_methods.get(name), Command):
            raise TypeError(f"{type(machine).__name__} has no command {name}(): use send()")
        return deferred

    def _exchange(self) -> tuple[Exchange, str]:
        """Return the exchange, and the logged name of the running command."""
        running = self._replica.running
        if running is None or running.context != self:
            raise RuntimeError("this context belongs to a command that has ended")
        name = self._replica.applied_name
        if isinstance(
            self._replica._machine._trioraft_methods.get(name), Query
        ):  # in a transaction
            raise TypeError(f"{name}() is a query: only a command can use timers and messages")
        return self._replica.begin_exchange(), name


class SentMessage:
    """What `CommandContext.send` returns. It is valid until the command ends."""

    def __init__(self, context: CommandContext, place: tuple[str, int]) -> None:
        self._context, self._place = context, place

    def on_error(self, method: Command[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call a command of the sender if the message fails: its method raises, or the target lacks
        the method or does not exist. `CommandContext.failure` then has the reason.
        """
        handler = self._context._defer_own(method, args, kwargs)
        exchange, command = self._context._exchange()
        exchange.set_handler(command, *self._place, handler)


def _check_name(what: str, name: Any) -> str:
    if type(name) is not str or not name.isprintable() or not 1 <= len(name) <= _NAME_MAX:
        raise ConfigError(
            f"the name of a {what} must be a printable string of 1 to {_NAME_MAX} characters, not"
            f" {repr_of(name)}"
        )
    return name
