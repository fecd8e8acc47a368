"""The values of replicated objects: which are allowed, and how they are copied and packed.

Arguments, results and attributes all pass through this package. It knows nothing about objects,
calls or groups, and imports nothing else from `replicated`.

Modules:

- `_values`: serializable values and `SortedDict`.
- `_typed`, `_instances` and `_annotated`: packing of all other values, by their annotations.
- `_finished`: packing of values whose validators must not run again.
- `_compiled` and `_codecs`: the fast path for common annotations.
- `_aliases`: finds the values that only their constructors can rebuild.
- `_conforming`: makes the arguments for a strict group match their annotations.
- `_field_aliases`: lets those arguments name the fields of a model by their aliases.
- `_shared`: the stored form of the values of typed collections.
- `_conversion`: reads annotations, and converts between values and their plain form.
- `_freezing`: point-in-time copies of the state.
- `_copying`: the fast path for the copies of a strict command.
- `_columns`: fast paths for the items of a large attribute.
- `_limits`: nesting limits, by feature level.
"""

from ..._features import (
    EXACT_LEVEL as EXACT_LEVEL,
    FINISHED_LEVEL as FINISHED_LEVEL,
    TYPED_LEVEL as TYPED_LEVEL,
)
from ._aliases import Origin as Origin
from ._annotated import (
    RESULT as RESULT,
    Annotations as Annotations,
    Place as Place,
    annotated_attributes as annotated_attributes,
    attribute_converter as attribute_converter,
    place_of as place_of,
)
from ._columns import (
    ARRAY as ARRAY,
    MAP as MAP,
    encode_items as encode_items,
    header as header,
    unpack_items as unpack_items,
)
from ._compiled import (
    is_known_to_fit as is_known_to_fit,
    is_packed_exactly as is_packed_exactly,
    pack_result as pack_result,
    try_pack as try_pack,
    try_pack_state as try_pack_state,
    unpack_argument as unpack_argument,
    unpack_result as unpack_result,
    unpack_state as unpack_state,
)
from ._conforming import (
    check_type as check_type,
    conform as conform,
    conforming_types as conforming_types,
)
from ._conversion import (
    ANYTHING as ANYTHING,
    BELOW_LEVEL_6 as BELOW_LEVEL_6,
    Choice as Choice,
    Converter as Converter,
    Instance as Instance,
    Record as Record,
    Unsupported as Unsupported,
    converter_for as converter_for,
    register_type as register_type,
    without_numpy as without_numpy,
)
from ._copying import (
    SEPARATING as SEPARATING,
    UNDECIDED as UNDECIDED,
    AttributeCopier as AttributeCopier,
    attribute_copier as attribute_copier,
    separate as separate,
)
from ._field_aliases import has_field_aliases as has_field_aliases
from ._finished import (
    pack_finished as pack_finished,
    state_packer as state_packer,
)
from ._freezing import (
    IMMUTABLE as IMMUTABLE,
    Copier as Copier,
    freeze_attributes as freeze_attributes,
)
from ._instances import has_caches as has_caches
from ._limits import (
    DEPTH_MAX as DEPTH_MAX,
    STORED_DEPTH_MAX as STORED_DEPTH_MAX,
    limits_at as limits_at,
)
from ._shared import (
    check_shared as check_shared,
    from_shared as from_shared,
    to_shared as to_shared,
)
from ._typed import (
    ARGUMENT as ARGUMENT,
    FINISHED as FINISHED,
    PAIRS as PAIRS,
    MismatchError as MismatchError,
    first_unlisted as first_unlisted,
    is_finished as is_finished,
    is_typed as is_typed,
    member_name as member_name,
    pack_numbers as pack_numbers,
    pack_typed as pack_typed,
    to_plain_form as to_plain_form,
    unpack_typed as unpack_typed,
    without_defaults as without_defaults,
)
from ._values import (
    LIST as LIST,
    SORTED as SORTED,
    TUPLE as TUPLE,
    UNCHANGING as UNCHANGING,
    SortedDict as SortedDict,
    StateDict as StateDict,
    check_depth as check_depth,
    is_scalar as is_scalar,
    logical_size as logical_size,
    pack as pack,
    unpack as unpack,
    weigh as weigh,
    with_advice as with_advice,
)
