"""The error that all checks in `trioraft.testing` raise."""

from __future__ import annotations

from typing import Any

import attrs


@attrs.define(eq=False)
class PropertyViolation(Exception):
    """A property of the protocol does not hold: which one, how it shows, and the seed that shows it
    again.

    Not a `RaftError`: nothing in the library may catch it as expected trouble.
    """

    __module__ = "trioraft.testing"  # where users find it

    name: str
    """The property, as `Checker.name`, or a name of the simulator itself (``liveness``,
    ``quietness``, ``invariant``, ``crash``).
    """

    detail: str
    """What was seen, with nodes, terms and indexes."""

    seed: int | None = None
    """The schedule's seed; None while the checker is used outside of a simulation."""

    trace: tuple[str, ...] = ()
    """The last events before the violation, rendered."""

    def __str__(self) -> str:
        return f"{self.name}: {self.detail}" + ("" if self.seed is None else f" (seed {self.seed})")

    # NB: exceptions are pickled by their `args`, which attrs does not fill. Worker processes return
    # violations to the program.
    def __reduce__(self) -> tuple[Any, ...]:
        arguments = self.name, self.detail, self.seed, self.trace
        return _rebuild, (getattr(self, "__notes__", []), *arguments)


def _rebuild(notes: list[str], *arguments: Any) -> PropertyViolation:
    error = PropertyViolation(*arguments)
    for note in notes:
        error.add_note(note)
    return error
