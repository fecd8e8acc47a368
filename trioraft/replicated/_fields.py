"""Keeps a new field or enum member out of the log until `upgrade`.

A replica stops at a value that its code cannot decode. During a rolling upgrade, one call from new
code would so stop all replicas that still run the old code. To prevent that without a declaration
by the user, a group records the fields and enum members that are *in use*, by class name:

- Before its first typed command, a caller sends those of its code. The group records the classes
  that it does not know yet, and returns its table.
- `upgrade` sends them too, and only this extends a class that is recorded.
- A caller rejects a command that sets a field or uses a member outside the table. The table only
  grows, so a stale copy never admits too much.

The table is replicated state, but no other command depends on it.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from .._errors import WireError
from .values import Choice, Converter, Instance, first_unlisted, is_typed, logical_size, member_name

if TYPE_CHECKING:
    from ._body import Body
    from ._replicated import Replicated

FieldTable: TypeAlias = dict[str, list[str]]

FIELDS: Final = "fields"
"""The argument that makes an upgrade entry record fields, and do nothing else."""

EXTEND: Final = "extend"

_TABLE_BYTES_MAX: Final = 1 << 20
"""The limit for a table, as a `logical_size`. Classes that do not fit are not recorded."""


def fields_of(bodies: Iterable[Body]) -> FieldTable:
    """Return the fields and enum members that the parameters of these bodies can have."""
    reached: set[Converter] = set()
    for body in bodies:
        for name in body.names:
            # An annotation that cannot be read is reported when a value needs it.
            with contextlib.suppress(Exception):
                reached |= {*body.annotations.converter(name).reachable()}
    found: dict[str, set[str]] = {}
    for each in reached:
        if isinstance(each, Instance):
            found.setdefault(each.tag, set()).update(each.fields)
        elif isinstance(each, Choice):
            for (_, plain), value in each._values.items():
                if isinstance(value, enum.Enum):
                    found.setdefault(type(value).__name__, set()).add(member_name(plain))
    return {name: sorted(found[name]) for name in sorted(found)}


def covers(table: FieldTable, own: FieldTable) -> bool:
    """Whether all of `own` is in `table`."""
    return all(name in table and {*fields} <= {*table[name]} for name, fields in own.items())


def first_unused(arguments: dict[str, Any], table: FieldTable) -> str | None:
    """Name a field or enum member in packed arguments that is not in use, if there is one."""
    for packed in filter(is_typed, arguments.values()):
        if found := first_unlisted(packed, table):
            kind, name = found
            return f"{kind}{name}" if name.startswith("(") else f"{kind}.{name}"
    return None


def check_table(table: Any) -> FieldTable:
    """Return a table from a log entry or a snapshot.

    Raises:
        WireError: it is malformed.
    """
    if type(table) is not dict or not all(
        type(fields) is list and all(type(each) is str for each in [name, *fields])
        for name, fields in table.items()
    ):
        raise WireError("the fields in use must map class names to lists of names")
    return table


def record_fields(machine: Replicated, fields: Any, extend: bool) -> FieldTable:
    """Apply an entry with a caller's fields, and return the table."""
    table = (
        machine._trioraft.state.fields.copy()
    )  # snapshots and other threads may hold the old one
    size = logical_size(table)
    for name, names in check_table(fields).items():
        if extend or name not in table:
            merged = sorted({*names, *table.get(name, ())})
            growth = logical_size([name, merged])
            growth -= logical_size([name, table[name]]) if name in table else 0
            if size + growth <= _TABLE_BYTES_MAX:
                table[name], size = merged, size + growth
    machine._trioraft.state.fields = table
    return table
