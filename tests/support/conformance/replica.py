"""One core whose disk and peers are controlled by the test."""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Any, TypeVar

from tests.support.conformance.logs import entries, terms
from tests.support.core.ports import Noted
from trioraft._types import NEVER, NOTHING, EntryId, Index, Member, NodeId, Term
from trioraft.core import (
    AppendEntries,
    AppendEntriesReply,
    Applied,
    Campaign,
    Configuration,
    Durable,
    Event,
    GroupConfig,
    HardState,
    Message,
    Outline,
    Persisted,
    PreVote,
    PreVoteReply,
    Propose,
    Raft,
    Ready,
    RequestVote,
    RequestVoteReply,
    Role,
    SendSnapshot,
    TimePassed,
    Timing,
)
from trioraft.group._stepper import Stepper

Kind = TypeVar("Kind", bound=Message)


class Replica:
    """A core that a test can put into any role, with all of its output recorded.

    Outgoing messages are in `sent`, in order. Writes are durable immediately, unless `holds_writes`
    is set. In that case they, and the messages that depend on them, wait for `sync`.
    """

    def __init__(
        self,
        log_terms: Iterable[Term] = (),
        *,
        term: Term | None = None,
        vote: NodeId | None = None,
        me: NodeId = 1,
        voters: Iterable[NodeId] = (1, 2, 3),
        learners: Iterable[NodeId] = (),
        config: GroupConfig | None = None,
        seed: int = 0,
        start: EntryId = NOTHING,
    ) -> None:
        log = entries(start.index + 1, log_terms)
        known = Outline(start)
        for entry in log:
            known.extend(entry.index, entry.term)
        configuration = Configuration(voters, learners=learners)
        self.me = me
        self.others = [node_id for node_id in configuration.members() if node_id != me]
        self.now = 0
        self.liveness = dict.fromkeys(self.others, NEVER)
        self.holds_writes = False
        self.sent: list[Message] = []
        self.writes: list[Ready] = []
        self.applied: list[Index] = []
        self.pages: list[int] = []
        self.accepted: list[EntryId] = []
        self.refused: list[Exception] = []
        self.answered: list[tuple[Any, Any]] = []
        self.streams: list[SendSnapshot] = []
        """Snapshots to be sent."""
        self._noted = Noted()
        self._synced = 0
        newest = known.last.term
        self.raft = Raft(
            Member(me),
            configuration,
            Durable(
                hard_state=HardState(newest if term is None else term, vote),
                entries=log,
                outline=known,
                snapshot=start,
            ),
            config=config or GroupConfig(),
            timing=Timing(),
            random=random.Random(seed),
            liveness=self.liveness,
            now=0,
            applied=start.index,
        )
        self._turn = Stepper(self.raft, self._noted)

    # Running

    @property
    def sequence(self) -> int:
        """The sequence number of the last Ready, which also identifies its write."""
        return self._noted.sequence

    def step(self, event: Event) -> None:
        self._turn.step((event,), self.now)
        self.settle()

    def settle(self) -> None:
        while self.raft.has_ready:
            self._turn.finish()
            noted = self._noted.take()
            self.sent += noted.messages
            self.accepted += [at for _, at in noted.accepted_at]
            self.refused += [error for _, error in noted.refusals]
            self.answered += noted.answers
            self.writes += [write for write in noted.writes if isinstance(write, Ready)]
            self.streams += noted.streams
            if noted.to_restore is not None:
                self.raft.step(Applied(noted.to_restore.index), self.now)
            if noted.to_apply:
                self.applied += [entry.index for entry in noted.to_apply]
                self.pages.append(len(noted.to_apply))
                self.raft.step(Applied(noted.to_apply[-1].index), self.now)
            if not self.holds_writes:
                self.sync()

    def sync(self, sequence: int | None = None) -> None:
        """Complete the writes up to `sequence` (default: all), and send what waited for them."""
        done = self.sequence if sequence is None else sequence
        if self._synced < done:
            self._synced = done
            self._turn.step((Persisted(done),), self.now)
            self.sent += self._noted.take().messages
            self.settle()

    # Input

    def hear(
        self, kind: type[Message], *, source: NodeId = 2, term: Term | None = None, **fields: Any
    ) -> None:
        self.step(
            kind(
                source=Member(source),
                target=Member(self.me),
                term=self.raft.term if term is None else term,
                **fields,
            )
        )

    def hear_append(
        self,
        previous: EntryId,
        new_terms: Iterable[Term] = (),
        *,
        commit: Index = 0,
        source: NodeId = 2,
        term: Term | None = None,
    ) -> None:
        new = tuple(entries(previous.index + 1, new_terms))
        self.hear(
            AppendEntries, source=source, term=term, previous=previous, commit=commit, entries=new
        )

    def hear_ack(self, source: NodeId, match: Index) -> None:
        self.hear(AppendEntriesReply, source=source, match=match)

    def propose(self, payload: bytes = b"x") -> None:
        self.step(Propose(object(), payload))

    # Output

    def take(self, kind: type[Kind]) -> list[Kind]:
        """Return the sent messages of one type, and clear `sent` entirely."""
        found: list[Kind] = [message for message in self.sent if isinstance(message, kind)]
        self.sent.clear()
        return found

    def take_one(self, kind: type[Kind]) -> Kind:
        (found,) = self.take(kind)
        return found

    # Roles

    def become_pre_candidate(self) -> None:
        self.step(Campaign())
        assert self.raft.role is Role.PRE_CANDIDATE
        assert {message.target.node_id for message in self.take(PreVote)} <= set(self.others)

    def become_candidate(self) -> None:
        """Become a candidate in the next term."""
        self.become_pre_candidate()
        for other in self.others:
            if self.raft.role is Role.PRE_CANDIDATE:
                self.hear(PreVoteReply, source=other, term=self.raft.term + 1, granted=True)
        assert self.raft.role is Role.CANDIDATE
        assert self.holds_writes or self.take(RequestVote)

    def become_leader(self) -> None:
        """Become the leader of the next term, with the no-op appended."""
        if self.others:
            self.become_candidate()
        else:
            # A sole voter elects itself, since its first deadline is already due at startup.
            self.step(TimePassed())
        for other in self.others:
            if self.raft.role is Role.CANDIDATE:
                self.hear(RequestVoteReply, source=other, granted=True)
        assert self.raft.role is Role.LEADER

    def become(self, role: str) -> None:
        """Enter a role, named as in the tables."""
        {
            "follower": lambda: None,
            "pre_candidate": self.become_pre_candidate,
            "candidate": self.become_candidate,
            "leader": self.become_leader,
        }[role]()

    @property
    def role(self) -> str:
        """The current role, named as in the tables."""
        return self.raft.role.value.replace("-", "_")

    # State

    @property
    def terms(self) -> list[Term]:
        return terms(self.raft.log, self.raft.log.start.index + 1)

    @property
    def written(self) -> list[Term]:
        """The terms of all entries submitted for writing, in order."""
        return [entry.term for ready in self.writes for entry in ready.entries]
