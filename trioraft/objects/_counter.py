"""`Counter`: a replicated integer."""

from __future__ import annotations

from typing import ClassVar, Final

from .._errors import ConfigError, repr_of
from ..replicated import (
    Replicated,
    command,
    query,
)

COUNT_MAX: Final = 2**63 - 1


class Counter(Replicated):
    """A whole number that many count with.

    .. code-block:: python

        visits = Counter()
        await manager.add_group(8, visits, members={1, 2, 3})
        print(await visits.add())
    """

    declared_errors: ClassVar[tuple[type[Exception], ...]] = (ConfigError,)

    def __init__(self) -> None:
        self._value = 0

    @command
    def add(self, amount: int = 1) -> int:
        """Add to the value, and return the new one. A negative amount subtracts.

        Raises:
            ConfigError: the amount is no whole number, or the value would need more than 64 bits.
                The value stays as it is.
        """
        if type(amount) is not int or not -COUNT_MAX <= self._value + amount <= COUNT_MAX:
            raise ConfigError(f"cannot add {repr_of(amount)} to {self._value}")
        self._value += amount
        return self._value

    @command
    def reset(self) -> int:
        """Begin at 0 again, and return the value that was reached."""
        value, self._value = self._value, 0
        return value

    @query
    def get(self) -> int:
        """Return the value."""
        return self._value
