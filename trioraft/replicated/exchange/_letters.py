"""Dead letters: the timers and messages that have failed and had no error handler.

A source drops a message once its target has accepted it, which may be before it runs. So a message
without a handler travels with a *return address* in that place, and the target's failure report
brings the call back. Earlier releases echo a handler unread, so for them the return address has the
call in it from the start.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from ..._types import GroupId
from ...wire import decode_value, encode_value
from .._checking import PREFIX
from ..values import SortedDict
from ._channels import USER, key_of
from ._commands import OWN, CommandIndex
from ._deferred import size_of

# NB: entries depend on these values, so changing one requires a new feature level.
LETTERS_MAX: Final = 10_000
LETTER_BYTES_MAX: Final = 32 << 20
"""The limits in a group that is not strict. In a strict one, those of the backlogs apply."""

_RETURN: Final = f"{PREFIX}return"
"""No command can have this name."""
_RETURN_HEAD: Final = encode_value([_RETURN, None, None]).removesuffix(2 * encode_value(None))


class DeadLetter(NamedTuple):
    """A dead letter, stored as a plain tuple."""

    time: float
    """The log time of the failure."""
    target: GroupId | str | None
    """The address of a message. None for a timer or an error handler."""
    name: str | None
    """The name of a timer."""
    has_started: bool
    """Whether the failed attempt may have left changes."""
    call: bytes
    """The deferred call."""
    reason: tuple[str, str]
    """The class name and the text of the error."""
    handled: tuple[str, str] | None = None
    """For an error handler, the failure that it handles."""


class ReturnAddress(NamedTuple):
    """Takes the place of a message's error handler. It is encoded like a deferred call."""

    target: GroupId | str
    call: bytes | None = None
    has_started: bool = True

    def encode(self) -> bytes:
        return encode_value([_RETURN, [*self], {}])


def is_return_address(handler: bytes | None) -> bool:
    return handler is not None and handler.startswith(_RETURN_HEAD)


def return_address_in(handler: bytes | None) -> ReturnAddress | None:
    """Decode a handler if it is a well-formed return address."""
    if handler is not None and is_return_address(handler):
        match decode_value(handler):
            case [_, [int() | str() as target, bytes() | None as call, bool(has_started)], _]:
                return ReturnAddress(target, call, has_started)
    return None


class DeadLetters:
    """The dead letters of one group. Attributes without an underscore are replicated state."""

    def __init__(self) -> None:
        self.letters: SortedDict[int, tuple[Any, ...]] = SortedDict()
        """By id. Ids count from 1, and are not reused."""
        self.created = 0
        self.dropped = 0
        """How many were dropped because of the limits."""
        self.messages = 0
        self.message_bytes = 0
        self.timer_bytes = 0
        """Sizes are the `size_of` the calls."""
        self._commands = CommandIndex()

    @property
    def commands(self) -> CommandIndex:
        return self._commands

    def reindex(self) -> None:
        """Rebuild `commands` from the state."""
        self._commands = CommandIndex()
        for _, letter in self.oldest():
            self._index(letter, 1)

    def __len__(self) -> int:
        return len(self.letters)

    @property
    def timers(self) -> int:
        return len(self.letters) - self.messages

    def oldest(self, after: int = 0) -> Iterator[tuple[int, DeadLetter]]:
        """Yield the letters with their ids, from the id that follows `after`."""
        for id, letter in self.letters.items_from(after + 1):
            yield id, DeadLetter(*letter)

    def add(self, letter: DeadLetter, *, may_drop: bool) -> None:
        """Add a letter. With `may_drop`, the oldest ones make room for it."""
        self.created += 1
        self.letters[self.created] = tuple(letter)
        self._count(letter, 1)
        while may_drop and (
            len(self) > LETTERS_MAX or self.message_bytes + self.timer_bytes > LETTER_BYTES_MAX
        ):
            self.remove(next(self.oldest())[0])
            self.dropped += 1

    def get(self, id: int) -> DeadLetter | None:
        found = self.letters.get(id)
        return None if found is None else DeadLetter(*found)

    def remove(self, id: int) -> DeadLetter | None:
        if (letter := self.get(id)) is not None:
            del self.letters[id]
            self._count(letter, -1)
        return letter

    def _index(self, letter: DeadLetter, sign: int) -> None:
        key = OWN if letter.target is None else key_of(USER, letter.target)
        self._commands.count(key, letter.call, sign)

    def _count(self, letter: DeadLetter, sign: int) -> None:
        self._index(letter, sign)
        if letter.target is None:
            self.timer_bytes += sign * size_of(letter.call)
        else:
            self.messages += sign
            self.message_bytes += sign * size_of(letter.call)
