"""The framework for replicated objects: classes whose methods are Raft commands and queries.

`Replicated` is an ordinary state machine, and its docstring is the contract for users. This package
runs no tasks: a method call is a request to the object's group. The built-in types in `objects` are
built on it.

The path of a command, ``await counter.add(5)``:

1. `Command` checks that the object is in a group and that the arguments match the signature.
2. `ObjectCaller.propose` selects the method body for the version in use, and packs the arguments
   into a `Call`. Its `Negotiator` checks that all replicas can apply that.
3. `ObjectCaller.submit` proposes the call through a session, which retries it and lets the group
   deduplicate it. `CallCodec` encodes the log entry.
4. Once the entry is committed, `Replicated.apply` finds the body on every replica, and
   `ObjectReplica.run` runs it.
5. The return value or exception is encoded as bytes.
6. The leader's result goes back to the caller, where `open_answer` returns or raises it.

A query writes no entry: `ObjectCaller.ask` reads from the group, and one replica runs the body in
`Replicated.query`.

Invariants:

- The object's attributes are the state. Only `__init__`, commands and migrations change them.
- Method bodies are deterministic, so an exception is a result too. That excludes an error that
  is local to the process, such as `MemoryError`.
- Arguments, results and attributes are serializable values, or are described by annotations. They
  are always copied, and keep their exact types.
- A call that is rejected at the caller never reaches the log.
- A replica whose code is too old for an entry stops before it changes anything.
- The version in use and strictness are replicated state: log entries set them, and snapshots
  include them.

Modules:

- `_replicated`: the `Replicated` base class, with its snapshots.
- `_binding`: binds an object to its group, or makes a proxy.
- `_classes`: the checks that run when a subclass is defined.
- `_admission`: decodes, checks and converts a client's command, with the next two modules.
- `_checking`: the rules for a call before it is proposed.
- `_converting`: a node's conversion of the arguments for a strict group.
- `_constraints`: checks the constraints in the annotation of a parameter.
- `_bytecode`: finds out what the methods of a class may do.
- `_methods` and `_body`: `@command` and `@query`, and the functions that they wrap.
- `_calls`: what the library keeps for one object, in three parts: `state`, `replica` and `caller`.
- `_replica`: the library's replicated state, and running method bodies on a replica.
- `_caller`: the path from a call to the group, and back.
- `_negotiation`: the feature level, fields, strictness and version that a caller needs.
- `_large` and `_walks`: keep long walks off the event loop, at the caller and on a replica.
- `_batches`: which classes take batches of calls, and batches of queries.
- `_strict`: how a group becomes strict.
- `_journal` and `_journaled`: the undo journal of a strict group.
- `_results`: the encoding of return values and exceptions.
- `values`: what arguments, results and attributes may be, and how they are copied and packed.
- `_fields`: keeps a new field or enum member out of the log until an upgrade.
- `_state` and `_snapshot_header`: snapshot records and digests.
- `_context`: the methods of `Replicated.context`.
- `exchange`: timers, messages and transactions across groups.
- `_steps` and `_atomic`: `step` and `atomically`, the API of transactions.
- `_waiting`: queries that wait for a command.
- `_by_name`: calls from a program that does not have the class.
- `_caches`: how groups below level 6 treat the cached properties of records.
- `_migrations`: the replica's side of a version upgrade.
- `_unknown`: detects snapshot attributes that the class no longer sets.
- `_mistakes`: messages for state that is used outside a command or query.
"""

from .._features import FINISHED_LEVEL as FINISHED_LEVEL
from ..group import in_thread_if_long as in_thread_if_long
from ._admission import (
    FieldsNeededError as FieldsNeededError,
    admit as admit,
    check_call as check_call,
)
from ._atomic import Transactor as Transactor
from ._binding import (
    calls_of as calls_of,
    check_replicated as check_replicated,
    join_group as join_group,
    library_method as library_method,
    make_stub as make_stub,
    newest_version as newest_version,
    run_alone as run_alone,
)
from ._body import Body as Body
from ._by_name import call_by_name as call_by_name
from ._calls import Calls as Calls
from ._checking import (
    check_step as check_step,
    records_fields as records_fields,
)
from ._classes import prefer_mixins as prefer_mixins
from ._context import CommandContext as CommandContext, SentMessage as SentMessage
from ._converting import (
    body_of as body_of,
    convert_call as convert_call,
    convert_question as convert_question,
)
from ._fields import covers as covers
from ._large import are_large as are_large, pack_anywhere as pack_anywhere
from ._methods import (
    LIBRARY_PREFIX as LIBRARY_PREFIX,
    QUERY_STEP as QUERY_STEP,
    TRIAL as TRIAL,
    UPGRADE as UPGRADE,
    Blocking as Blocking,
    Call as Call,
    CallCodec as CallCodec,
    Command as Command,
    Method as Method,
    Query as Query,
    checked as checked,
    command as command,
    fields_in_code as fields_in_code,
    has_typed as has_typed,
    of_library as of_library,
    query as query,
)
from ._migrations import logged_bodies as logged_bodies, migration as migration
from ._negotiation import upgrade_to as upgrade_to
from ._replica import ReplicatedState as ReplicatedState
from ._replicated import Replicated as Replicated, commands_of as commands_of
from ._results import (
    add_reason as add_reason,
    describe_failure as describe_failure,
    encode_error as encode_error,
    encode_failure as encode_failure,
    encode_library_error as encode_library_error,
    is_refusal as is_refusal,
    is_result as is_result,
    is_waiting as is_waiting,
    lock_in as lock_in,
    open_answer as open_answer,
)
from ._state import (
    digest_attributes as digest_attributes,
    read_attributes as read_attributes,
)
from ._steps import Step as Step, as_step as as_step, step as step
from ._strict import begin_journal as begin_journal
from ._waiting import NotYet as NotYet
from .exchange import MessageFailure as MessageFailure
from .values import (
    DEPTH_MAX as DEPTH_MAX,
    STORED_DEPTH_MAX as STORED_DEPTH_MAX,
    Converter as Converter,
    Origin as Origin,
    Record as Record,
    SortedDict as SortedDict,
    Unsupported as Unsupported,
    check_shared as check_shared,
    converter_for as converter_for,
    freeze_attributes as freeze_attributes,
    from_shared as from_shared,
    is_finished as is_finished,
    limits_at as limits_at,
    logical_size as logical_size,
    pack as pack,
    register_type as register_type,
    to_plain_form as to_plain_form,
    to_shared as to_shared,
    unpack as unpack,
    weigh as weigh,
    with_advice as with_advice,
    without_numpy as without_numpy,
)
