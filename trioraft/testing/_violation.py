"""The error that all checks in `trioraft.testing` raise."""

from __future__ import annotations

from typing import Any

import attrs


@attrs.define(eq=False)
class PropertyViolation(Exception):
    """A checked property, such as linearizability, was violated.

    This is deliberately not a `RaftError`, so that the library never handles it as an expected
    error.
    """

    __module__ = "trioraft.testing"  # the public import path

    name: str
    """The name of the property, such as ``election-safety`` or ``liveness``."""

    detail: str
    """A description of the violation."""

    seed: int | None = None
    """The simulator seed that reproduces the violation, or None outside the simulator."""

    trace: tuple[str, ...] = ()
    """The simulator's last events before the violation, as text."""

    def __str__(self) -> str:
        return f"{self.name}: {self.detail}" + ("" if self.seed is None else f" (seed {self.seed})")

    # NB: exceptions are pickled through `args`, which attrs does not set. Violations must be
    # picklable, because worker processes return them.
    def __reduce__(self) -> tuple[Any, ...]:
        arguments = self.name, self.detail, self.seed, self.trace
        return _rebuild, (getattr(self, "__notes__", []), *arguments)


def _rebuild(notes: list[str], *arguments: Any) -> PropertyViolation:
    error = PropertyViolation(*arguments)
    for note in notes:
        error.add_note(note)
    return error
