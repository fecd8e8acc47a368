"""The built-in replicated types. They subclass `trioraft.Replicated`, and use its internals.

- `_map`: `Map`. `_history` retains its changes, and `_watch` follows them.
- `_batches`: the argument checks that `Map` shares with `ShardedMap`.
- `_contents`: `MapContents`. `_sharded_map`: `ShardedMap`.
- `_set` and `_counter`: `Set` and `Counter`.
- `_lock`: `Lock`, `Semaphore` and `Election`. Their state machine is in `_places` and `_lines`,
  and the caller's side in `_acquiring`.
- `_leases`: the lease handling that the locks share with `Queue`.
- `_queue`: `Queue`. `_dispatch`: when its workers ask for a job.
- `_database`: `ReplicatedDatabase`. The SQLite layer below it is in `_sqlite`.
- `_values`: typed values, as in ``Map[Order]``.
- `_collections` and `_quota`: pagination, key checks and size limits for the collections.

The framework itself is in `trioraft.replicated`. Its names are re-exported here because released
programs import them from this package.

The messages of exceptions that command bodies raise are part of the replicated results, so they
cannot change without a new feature level.
"""

import typing as _typing

from .. import _lazy
from ..replicated import (
    Blocking as Blocking,
    Body as Body,
    Call as Call,
    CallCodec as CallCodec,
    Command as Command,
    Method as Method,
    Query as Query,
    Replicated as Replicated,
    SortedDict as SortedDict,
    calls_of as calls_of,
    check_call as check_call,
    check_replicated as check_replicated,
    command as command,
    commands_of as commands_of,
    digest_attributes as digest_attributes,
    freeze_attributes as freeze_attributes,
    join_group as join_group,
    library_method as library_method,
    logged_bodies as logged_bodies,
    make_stub as make_stub,
    migration as migration,
    newest_version as newest_version,
    open_answer as open_answer,
    pack as pack,
    query as query,
    read_attributes as read_attributes,
    run_alone as run_alone,
    unpack as unpack,
    upgrade_to as upgrade_to,
)
from ._acquiring import (
    AcquireTimeoutError as AcquireTimeoutError,
    Grant as Grant,
    Lease as Lease,
    LockTakenError as LockTakenError,
    LockUnreachableError as LockUnreachableError,
    ReentryError as ReentryError,
)
from ._collections import Change as Change, ChangesLostError as ChangesLostError
from ._contents import MapContents as MapContents
from ._counter import Counter as Counter
from ._leases import LeaseLostError as LeaseLostError
from ._lock import (
    Election as Election,
    Lock as Lock,
    Semaphore as Semaphore,
)
from ._map import Map as Map
from ._queue import (
    Job as Job,
    Queue as Queue,
    QueueEmptyError as QueueEmptyError,
    QueueFullError as QueueFullError,
)
from ._set import Set as Set
from ._sharded_map import ShardedMap as ShardedMap
from ._values import StoredValueError as StoredValueError, untyped as untyped, view_as as view_as
from ._watch import Watch as Watch

if _typing.TYPE_CHECKING:
    from ._database import (
        ReplicatedDatabase as ReplicatedDatabase,
        place_database as place_database,
    )

# Most clients use no database, and need not load SQLite.
_lazy.export(
    globals(),
    {
        "._database": "ReplicatedDatabase place_database",
    },
)
