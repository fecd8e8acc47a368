"""Replicated objects: a class whose methods are commands and queries of a group.

A replicated object is a layer over a group, and no part of the group's task tree. `Replicated` is a
state machine like any other, and a call of a method is a request to the group. The docstring of
`Replicated` is the contract for users.

**How a call of a command becomes an entry, and then an answer**: ``await counter.add(5)``

1. `Command` checks at once that the object is in a group and that the arguments fit the method.
2. `Calls.propose` chooses the body of the version in use, and packs the arguments into a `Call`:
   name, version, arguments.
3. `Calls.carry_out` proposes the call in a session of this process (`group.Session`). The session
   repeats the request until there is an answer, and the group applies the command once. `CallCodec`
   makes the bytes that stand in the entry.
4. When the entry is committed, every replica runs `Replicated.apply`. It finds the body by name and
   version, and `Calls.run` runs it on the replica's own object.
5. `encode_result` or `encode_error` makes the answer: bytes that hold the result or the error.
6. The answer from the leader's replica goes to the caller, where `open_answer` returns the result
   or raises the error.

A query takes a shorter way and leaves no entry: `Calls.ask` reads from the group, and one replica
runs the body in `Replicated.query`.

**Rules**

- The attributes of the object are the state. Only `__init__` and commands change them.
- Bodies are deterministic: equal state and equal arguments give equal results on all replicas. So
  an exception is a result too, unless it tells of the process, such as a `MemoryError`.
- Arguments, results and attributes are plain values. Each is copied on its way, and none is
  converted to another type.
- A call that is refused at the caller is in no log. A replica whose code is too old for an entry
  stops before it changes anything.
- The version in use is state: an entry raises it, and snapshots carry it.

**How to read the files**: in this order; at run time, each imports only from those after it.

- `_replicated.py`: the class `Replicated`, its checks, its snapshots and its versions.
- `_unknown.py`: attributes of a snapshot that the class no longer sets.
- `_migrations.py`: `@migration`, and what replicas do at an upgrade entry.
- `_methods.py`: `@command` and `@query`, and the way between object and group.
- `_results.py`: what a body returned or raised, as bytes.
- `_state.py`: plain values, `SortedDict` for large states, and the attributes as records of a
  snapshot and as digests.
- `_limits.py`: how deep values may nest, and the limits of feature level 0.

Objects whose state is an SQLite database have `_database.py`, and `_sqlite` for the SQLite side.

The ready-made objects are replicated objects like those of users: `_collections.py`, `_lock.py` and
`_queue.py`. `_quota.py` limits their size.

Sessions, repeated requests, snapshots and the comparison of replicas are in `group`.
"""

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
from ._collections import Change as Change, ChangesLostError as ChangesLostError
from ._counter import Counter as Counter
from ._database import ReplicatedDatabase as ReplicatedDatabase, place_database as place_database
from ._lock import (
    Election as Election,
    Grant as Grant,
    LeaseLostError as LeaseLostError,
    Lock as Lock,
    Semaphore as Semaphore,
)
from ._map import Map as Map, ShardedMap as ShardedMap
from ._queue import Job as Job, Queue as Queue, QueueFullError as QueueFullError
from ._set import Set as Set
