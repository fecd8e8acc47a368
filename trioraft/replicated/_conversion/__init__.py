"""Conversion between annotated Python values and serializable values, their *plain form*.

`converter_for` turns an annotation into a `Converter`. The plain form is what a person would write
in JSON: a record is a dict by field name, a UUID is its usual string, and an enum is its value.

Invariants:

- `Converter.from_plain` of what `Converter.to_plain` returned is an equal value of the same types.
  A value for which that would not hold is rejected, with its path.
- The plain form depends on the value only: not on the hash seed, the decimal context, the time zone
  database, or the order of a union's members.
- Only annotations select classes. Nothing in a plain value makes this package import anything.
- Decoding runs constructors and validators, but no default factory.
- Both directions copy every mutable container, and limit the depth and the number of items.

msgspec parses and formats the standard text forms, and pydantic validates its own models. The walk
over a value is done here, because theirs encode without checking the annotation, and decode with
default factories.

Modules:

- `_converter`: the base class, its limits and its errors.
- `_annotations`: from an annotation to its converter, and the registry of custom types.
- `_scalars`, `_times`, `_containers`, `_unions`, `_records`, `_pydantic`, `_custom`: the converters.
"""

from ._annotations import converter_for as converter_for, register_type as register_type
from ._converter import (
    ConversionError as ConversionError,
    Converter as Converter,
    Unsupported as Unsupported,
)
from ._records import Field as Field, Record as Record
