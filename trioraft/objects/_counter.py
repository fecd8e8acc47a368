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
    """A replicated 64-bit integer.

    .. code-block:: python

        visits = await cluster.create_group("visits", Counter)
        print(await visits.add())
    """

    declared_errors: ClassVar[tuple[type[Exception], ...]] = (ConfigError,)

    def __init__(self) -> None:
        self._value = 0

    @command
    def add(self, amount: int = 1) -> int:
        """Add `amount`, which may be negative, and return the new value.

        Raises:
            ConfigError: `amount` is not an integer, or the sum would overflow 64 bits. The value is
                unchanged.
        """
        if type(amount) is not int or not -COUNT_MAX <= self._value + amount <= COUNT_MAX:
            raise ConfigError(f"cannot add {repr_of(amount)} to {self._value}")
        self._value += amount
        return self._value

    @command
    def reset(self) -> int:
        """Reset the value to 0, and return the previous value."""
        value, self._value = self._value, 0
        return value

    @query
    def get(self) -> int:
        """Return the value."""
        return self._value
