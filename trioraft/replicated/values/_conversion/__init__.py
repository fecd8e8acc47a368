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
- `_scalars`, `_times`, `_containers`, `_unions`, `_records`, `_pydantic`, `_libraries`,
  `_custom`: one family of converters each.
- `_numpy`: numpy's scalars where Python's are expected.
"""

from ._annotations import converter_for as converter_for, register_type as register_type
from ._containers import Entries as Entries, FixedTuple as FixedTuple, Items as Items
from ._converter import (
    ANYTHING as ANYTHING,
    SECRETS as SECRETS,
    Anything as Anything,
    ConversionError as ConversionError,
    Converter as Converter,
    MisfitError as MisfitError,
    Unsupported as Unsupported,
)
from ._custom import Custom as Custom
from ._libraries import library_converter as library_converter, numpy_converter as numpy_converter
from ._numpy import NUMPY as NUMPY, python_scalar as python_scalar, without_numpy as without_numpy
from ._pydantic import Model as Model, Root as Root
from ._records import (
    BELOW_LEVEL_6 as BELOW_LEVEL_6,
    Field as Field,
    Instance as Instance,
    Record as Record,
    Struct as Struct,
    TypedKeys as TypedKeys,
)
from ._scalars import Choice as Choice
from ._unions import Alias as Alias, Union as Union
