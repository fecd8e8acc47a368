"""The replicated part of timers, messages and transactions across groups.

An object gets an `Exchange` when it first takes part in one of them. It is state like the object's
attributes: only log entries change it, and snapshots include it. Nothing here sends or waits. The
leader's node reads what is to be done, and proposes the entries that do it (`manager.courier`).
Each such entry is idempotent, so it may be repeated, also by a former leader.

- `_channels`: numbered messages from one group to another, which are accepted once and in order.
- `_timers`: calls that are due at a log time.
- `_letters`: timers and messages that have failed, and wait for an operator.
- `_exchange`: the *line*, through which messages, timers and transactions reach the object.
- `_transactions`: two-phase commit, over channels of its own.
- `_entries`: the log entries and queries of this package.
- `_callers`: the caller's side of transactions and locks.
- `_handover`: holds outcomes for the callers at one replica.
- `_deferred`: calls that are stored now and matched with a method body later.
- `_commands`: an index of the commands that those calls name.
- `_summary`: what operators see.
"""

from ..._features import EXCHANGE_LEVEL as EXCHANGE_LEVEL, LETTERS_LEVEL as LETTERS_LEVEL
from .._checking import (
    BYTES_MAX as BYTES_MAX,
    GROUPS_MAX as GROUPS_MAX,
    PREFIX as PREFIX,
    STEPS_MAX as STEPS_MAX,
    check_exchange as check_exchange,
    check_takes_part as check_takes_part,
)
from ._callers import (
    LockTimeout as LockTimeout,
    Stall as Stall,
    read_after as read_after,
    run_in_line as run_in_line,
    transact as transact,
)
from ._channels import (
    LIBRARY as LIBRARY,
    USER as USER,
    Channel as Channel,
    Message as Message,
    Position as Position,
    address_of as address_of,
)
from ._deferred import (
    MessageFailure as MessageFailure,
    defer as defer,
    resolve as resolve,
    size_of as size_of,
)
from ._entries import answer_query as answer_query, apply_entry as apply_entry
from ._exchange import Exchange as Exchange, is_queue as is_queue
from ._handover import Handover as Handover
from ._letters import (
    DeadLetter as DeadLetter,
    ReturnAddress as ReturnAddress,
    is_return_address as is_return_address,
    return_address_in as return_address_in,
)
from ._summary import (
    channel_ends as channel_ends,
    describe_channel as describe_channel,
    state_of as state_of,
    summarize as summarize,
    undelivered_decision as undelivered_decision,
)
from ._timers import Timer as Timer
from ._transactions import UNLOCKED as UNLOCKED, Lock as Lock
