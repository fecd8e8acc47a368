"""Single steps of a leader: reads, responses and leadership transfers."""

from __future__ import annotations

import attrs

from tests.support.core.harness import E, Turns
from trioraft._types import NEVER, Member
from trioraft.core import (
    AppendEntriesReply,
    Configuration,
    HeartbeatReply,
    Message,
    Raft,
    Read,
    Ready,
    TimeoutNow,
)
from trioraft.core._membership import append_configuration
from trioraft.core._roles import Leader

N1, N2, N3, N4 = Member(1), Member(2), Member(3), Member(4)

ALL_LIVE = {2: NEVER, 3: NEVER, 4: NEVER, 5: NEVER}


def ask(raft: Raft, turns: Turns, *tokens: str, now: int = 0) -> Ready:
    for token in tokens:
        raft.step(Read([token]), now)
    return turns.take()


def answer(
    raft: Raft,
    source: Member,
    number: int,
    *,
    now: int = 0,
    term: int | None = None,
    binds: int = E,
) -> None:
    term = raft.term if term is None else term
    raft.step(
        HeartbeatReply(source, raft.me, term, raft.commit_index, number, binds=binds),
        now,
    )


def put_in_force(raft: Raft, configuration: Configuration, now: int = 0) -> None:
    """Append a configuration, which takes effect immediately (dissertation 4.1)."""
    assert isinstance(raft.state, Leader)
    append_configuration(
        raft, raft.state, attrs.evolve(configuration, index=raft.log.last_index + 1), now
    )


def accept(raft: Raft, source: Member, match: int, now: int = 0, commit: int = 0) -> None:
    raft.step(AppendEntriesReply(source, raft.me, raft.term, match, commit=commit), now)


def told(messages: list[Message] | tuple[Message, ...]) -> list[Member]:
    """Return the targets of the TimeoutNow messages."""
    return [message.target for message in messages if isinstance(message, TimeoutNow)]
