"""Exactly-once client sessions, and the primitives on which callers wait for results.

This layer lies below `group` and `client`, because members and remote clients use the same session
logic. It does no I/O.

- `_session`: the caller's side. `Session` numbers commands, so that retrying them is safe.
- `_batcher`: lets concurrent calls share a request.
- `_splitting`: gives each call of such a request its own entry, unless the group is strict.
- `_held`: keeps large results for retries.
- `_session_table`: the replicated side, which deduplicates commands and caches their results.
- `_waiter`: `Token` and `Waiter`, and collections of callers that wait for an entry, an applied
  index or a query.
"""

from .._features import BATCH_LEVEL as BATCH_LEVEL, OWNERS_LEVEL as OWNERS_LEVEL
from ._batcher import (
    BATCH as BATCH,
    BATCH_BYTES_MAX as BATCH_BYTES_MAX,
    BATCH_RESULT_BYTES as BATCH_RESULT_BYTES,
    Batch as Batch,
    Batcher as Batcher,
    contexts_of as contexts_of,
    decode_batch as decode_batch,
    decode_queries as decode_queries,
    encode_batch as encode_batch,
    encode_queries as encode_queries,
    is_valid_batch as is_valid_batch,
    may_share as may_share,
)
from ._session import FINAL_ERRORS as FINAL_ERRORS, Session as Session, check_number as check_number
from ._session_table import (
    Result as Result,
    SessionTable as SessionTable,
    StoredSessions as StoredSessions,
    check_entry as check_entry,
    command_of as command_of,
    describe_error as describe_error,
    encode_level as encode_level,
    encode_open as encode_open,
    has_owner as has_owner,
    is_batch as is_batch,
    is_opening as is_opening,
    make_error as make_error,
    rebuild_error as rebuild_error,
    with_owner as with_owner,
    without_owner as without_owner,
)
from ._splitting import split_batch as split_batch
from ._waiter import (
    Answer as Answer,
    IndexWaiters as IndexWaiters,
    LoopGuard as LoopGuard,
    Proposals as Proposals,
    QueryWaiter as QueryWaiter,
    Question as Question,
    Questions as Questions,
    Token as Token,
    Waiter as Waiter,
    when_left as when_left,
)
