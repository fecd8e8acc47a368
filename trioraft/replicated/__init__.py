"""The framework for replicated objects."""

from ._limits import limits_at as limits_at
from ._methods import (
    LIBRARY_PREFIX as LIBRARY_PREFIX,
    TRIAL as TRIAL,
    UPGRADE as UPGRADE,
    Blocking as Blocking,
    Body as Body,
    Call as Call,
    CallCodec as CallCodec,
    Calls as Calls,
    Command as Command,
    Method as Method,
    Query as Query,
    checked as checked,
    command as command,
    of_library as of_library,
    query as query,
)
from ._migrations import logged_bodies as logged_bodies, migration as migration
from ._replicated import (
    Replicated as Replicated,
    calls_of as calls_of,
    check_call as check_call,
    check_replicated as check_replicated,
    commands_of as commands_of,
    join_group as join_group,
    library_method as library_method,
    make_stub as make_stub,
    newest_version as newest_version,
    run_alone as run_alone,
)
from ._results import (
    add_reason as add_reason,
    describe_failure as describe_failure,
    encode_error as encode_error,
    encode_failure as encode_failure,
    is_refusal as is_refusal,
    is_result as is_result,
    open_answer as open_answer,
)
from ._state import (
    SortedDict as SortedDict,
    digest_attributes as digest_attributes,
    freeze_attributes as freeze_attributes,
    logical_size as logical_size,
    pack as pack,
    read_attributes as read_attributes,
    unpack as unpack,
    weigh as weigh,
)
from ._upgrade import upgrade_to as upgrade_to
