"""Client sessions, and callers that wait for a result. Both members and clients use them."""

from ._session import FINAL_ERRORS as FINAL_ERRORS, Session as Session, check_number as check_number
from ._session_table import (
    OWNERS_LEVEL as OWNERS_LEVEL,
    Result as Result,
    SessionTable as SessionTable,
    StoredSessions as StoredSessions,
    check_entry as check_entry,
    command_of as command_of,
    describe_error as describe_error,
    encode_level as encode_level,
    encode_open as encode_open,
    has_owner as has_owner,
    is_opening as is_opening,
    make_error as make_error,
    rebuild_error as rebuild_error,
    with_owner as with_owner,
    without_owner as without_owner,
)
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
