"""An exhaustive state-space search of a small cluster, on the production core.

The simulator samples long schedules; the explorer tries *all* short ones. In each state, any
message in flight may arrive, any disk may complete its next write, and any node may time out,
restart or receive a command. A message that never arrives is lost. The cores run on the production
`Stepper`, and visited states are skipped.

Run it from the project root::

    python -m tests.tools.explorer --nodes 3 --depth 12

In every state it checks election safety, leader completeness, state machine safety, and that
applied entries are durable on a majority.

It does not cover membership changes, snapshots, reads or duplicated messages.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from enum import Enum
from functools import cache
from typing import Any, Final, NamedTuple, get_args

import attrs

from tests.support.core.ports import Noted
from trioraft._types import NEVER, EntryId, Index, NodeId, Term
from trioraft.core import (
    Applied,
    Configuration,
    Durable,
    EntriesLoaded,
    Entry,
    Event,
    GroupConfig,
    HardState,
    Message,
    Persisted,
    Propose,
    Raft,
    Ready,
    Role,
    TimePassed,
    Timing,
)
from trioraft.core._messages import outline_of
from trioraft.group._stepper import Stepper
from trioraft.testing.sim._schedule import render_message

BEGIN: Final = 10**12
"""The initial clock value. It is large so that timestamps can be told from other integers."""
TIMING: Final = Timing()


class UnsafeError(AssertionError):
    """A reachable state violates a safety property."""


class Even(random.Random):
    """A constant generator. The order of events decides which node times out first."""

    def random(self) -> float:
        return 0.0


EVEN: Final = Even()


@attrs.define(eq=False)
class Node:
    """One replica: its core, driver state, disk and clock."""

    raft: Raft
    noted: Noted
    turn: Stepper
    now: int
    hard_state: HardState = HardState()
    entries: tuple[Entry, ...] = ()
    """The durable log."""
    writes: tuple[Ready, ...] = ()
    """Writes in flight."""
    applied: Index = 0


class Limits(NamedTuple):
    """How many more times each kind of event may occur."""

    deadlines: int = 4
    restarts: int = 1
    commands: int = 1


class State(NamedTuple):
    """A state of the cluster. States share their unchanged nodes."""

    nodes: tuple[Node, ...]
    keys: tuple[int, ...]
    """The fingerprint of each node."""
    messages: tuple[tuple[int, Message], ...] = ()
    """Messages in flight with their fingerprints, sorted by fingerprint."""
    leaders: tuple[tuple[Term, NodeId], ...] = ()
    committed: tuple[EntryId, ...] = ()
    """All entries that any state machine has applied."""
    limits: Limits = Limits()

    @property
    def key(self) -> int:
        sent = tuple(key for key, _ in self.messages)
        return hash((self.keys, sent, self.leaders, self.committed, self.limits))


# Copying and fingerprinting nodes

_SHARED: Final = (
    *(str, bytes, int, float, tuple, frozenset, Enum, type(None)),
    *(Entry, Configuration, GroupConfig, Timing, Even, *get_args(Message)),
)
"""Types that are immutable once they leave the core. Tuples contain only such values."""
_SAME: Final = (Configuration, GroupConfig, Timing, Even)
"""Types that are equal in all states, or are determined by a log entry."""
_NO_STATE: Final = {
    *("_now", "now", "dropped", "_random", "config", "timing", "role_change"),
    *("time", "time_offset", "time_set_at"),
}


@cache
def _attributes(kind: type) -> tuple[str, ...]:
    slots = [name for base in kind.__mro__ for name in vars(base).get("__slots__", ())]
    return tuple(name for name in slots if name != "__weakref__")


@cache
def _is_shared(kind: type) -> bool:
    return issubclass(kind, _SHARED)


def _copy(value: Any, memo: dict[int, Any]) -> Any:
    """Deep-copy the mutable parts of a value, preserving aliasing within the node."""
    kind = type(value)
    if _is_shared(kind):
        return value
    place = id(value)
    if place in memo:
        return memo[place]
    copied: Any
    if kind is list or kind is deque:
        copied = memo[place] = kind()
        copied.extend([_copy(each, memo) for each in value])
    elif kind is dict:
        copied = memo[place] = {key: _copy(each, memo) for key, each in value.items()}
    elif kind is set:
        copied = memo[place] = set(value)
    else:
        copied = memo[place] = kind.__new__(kind)
        for name in (*_attributes(kind), *getattr(value, "__dict__", ())):
            if hasattr(value, name):
                object.__setattr__(copied, name, _copy(getattr(value, name), memo))
    return copied


def _plain(value: Any, now: int, seen: set[int]) -> Any:
    """Return a canonical form of a value. Timestamps become relative to `now`, and all those in the
    distant past are equal.
    """
    kind = type(value)
    if kind is int:
        if BEGIN // 2 < value < NEVER // 2:
            return "time", max(value - now, -3 * TIMING.election_timeout)
        return value
    if value is None or kind is bool or kind is str or kind is bytes:
        return value
    if kind is list or kind is tuple or kind is deque:
        return tuple([_plain(each, now, seen) for each in value])
    if kind is Entry:
        return value.index, value.term, value.payload
    if kind is dict:
        return tuple([(key, _plain(each, now, seen)) for key, each in value.items()])
    if isinstance(value, (tuple, Enum, frozenset)):
        return value
    if kind is set:
        return frozenset(value)
    place = id(value)
    if isinstance(value, _SAME) or place in seen:
        return None
    seen.add(place)
    return kind.__name__, tuple(
        [
            _plain(getattr(value, name, None), now, seen)
            for name in (*_attributes(kind), *getattr(value, "__dict__", ()))
            if name not in _NO_STATE
        ]
    )


def fingerprint(value: Any, now: int) -> int:
    return hash(_plain(value, now, set()))


# Transitions


class Explorer:
    """A search of the reachable states of a cluster."""

    def __init__(self, nodes: int, limits: Limits | None = None) -> None:
        self._configuration = Configuration(frozenset(range(1, nodes + 1)))
        made = tuple(self._start(node_id) for node_id in range(1, nodes + 1))
        keys = tuple(fingerprint(node, node.now) for node in made)
        self.first = State(made, keys, limits=limits or Limits())
        self.states = 0
        """The number of distinct states visited."""

    def elect(self) -> None:
        """Start with node 1 just elected, while its first entry is in flight."""
        state = self._meet(self.first, 0)
        while state.nodes[0].raft.role is not Role.LEADER:
            at = next((at for at, node in enumerate(state.nodes) if node.writes), None)
            state = self._deliver(state, 0) if at is None else self._finish_write(state, at)
        self.first = state

    def run(self, depth: int, progress: Callable[[int, int], None] = lambda *_: None) -> None:
        """Visit every state within `depth` events.

        Raises:
            UnsafeError: a state is unsafe. The message lists the events that lead to it.
        """
        level = [self.first]
        came: dict[int, tuple[int, str]] = {self.first.key: (0, "")}
        for done in range(depth):
            following: list[State] = []
            for state in level:
                for name, step in self._events(state):
                    try:
                        reached = step()
                    except Exception as error:
                        path = self._path(came, state.key)
                        raise UnsafeError(f"{error}\n" + "\n".join([*path, name])) from error
                    if reached.key not in came:
                        came[reached.key] = state.key, name
                        following.append(reached)
            level, self.states = following, len(came)
            progress(done + 1, self.states)

    def _path(self, came: dict[int, tuple[int, str]], key: int) -> list[str]:
        names: list[str] = []
        while came[key][1]:
            key, name = came[key]
            names.append(name)
        return names[::-1]

    def _events(self, state: State) -> Iterator[tuple[str, Callable[[], State]]]:
        limits = state.limits
        before = 0
        for place, (key, message) in enumerate(state.messages):
            if key != before:  # equal messages lead to equal states
                yield (
                    f"{render_message(message)} arrives",
                    lambda place=place: self._deliver(state, place),
                )
            before = key
        for at, node in enumerate(state.nodes):
            number = at + 1
            if node.writes:
                yield f"disk {number} is done", lambda at=at: self._finish_write(state, at)
            if limits.deadlines and node.raft.deadline < NEVER:
                less = state._replace(limits=limits._replace(deadlines=limits.deadlines - 1))
                yield f"deadline of {number}", lambda at=at, less=less: self._meet(less, at)
            if node.raft.has_commit_to_tell:
                yield f"pulse of {number}", lambda at=at: self._send_pulse(state, at)
            if limits.restarts and (node.hard_state.term or node.writes):
                less = state._replace(limits=limits._replace(restarts=limits.restarts - 1))
                yield f"{number} restarts", lambda at=at, less=less: self._restart(less, at)
            if limits.commands and node.raft.role is Role.LEADER:
                less = state._replace(limits=limits._replace(commands=limits.commands - 1))
                event = Propose(None, b"x")
                yield (
                    f"command to {number}",
                    lambda at=at, less=less, event=event: self._step(less, at, event),
                )

    def _deliver(self, state: State, place: int) -> State:
        _, message = state.messages[place]
        rest = state.messages[:place] + state.messages[place + 1 :]
        return self._step(state._replace(messages=rest), message.target.node_id - 1, message)

    def _finish_write(self, state: State, at: int) -> State:
        node: Node = _copy(state.nodes[at], {})
        ready, *later = node.writes
        node.writes = tuple(later)
        node.hard_state = ready.hard_state or node.hard_state
        if ready.entries:
            node.entries = (*node.entries[: ready.entries[0].index - 1], *ready.entries)
        return self._run(state, at, node, Persisted(ready.sequence))

    def _meet(self, state: State, at: int) -> State:
        node: Node = _copy(state.nodes[at], {})
        node.now = max(node.now, node.raft.deadline)
        return self._run(state, at, node, TimePassed())

    def _send_pulse(self, state: State, at: int) -> State:
        node: Node = _copy(state.nodes[at], {})
        return self._replace(state, at, node, node.raft.tell_commits(node.now))

    def _restart(self, state: State, at: int) -> State:
        old = state.nodes[at]
        return self._replace(state, at, self._start(at + 1, old.hard_state, old.entries), [])

    def _step(self, state: State, at: int, event: Event) -> State:
        return self._run(state, at, _copy(state.nodes[at], {}), event)

    def _start(
        self, node_id: NodeId, hard_state: HardState = HardState(), entries: tuple[Entry, ...] = ()
    ) -> Node:
        raft = Raft(
            self._configuration.member(node_id),
            self._configuration,
            Durable(
                hard_state=hard_state,
                entries=entries,
                outline=self._outline(entries),
            ),
            config=GroupConfig(),
            timing=TIMING,
            random=EVEN,
            liveness={},
            now=BEGIN,
        )
        noted = Noted()
        return Node(raft, noted, Stepper(raft, noted), BEGIN, hard_state, entries)

    def _outline(self, entries: tuple[Entry, ...]) -> Any:
        outline = outline_of(entries)
        outline.configurations = ((0, self._configuration), *outline.configurations)
        return outline

    def _run(self, state: State, at: int, node: Node, event: Event) -> State:
        """Step a copy of a node with an event, and carry out the resulting I/O."""
        sent: list[Message] = []
        committed = state.committed
        events: list[Event] = [event]
        while events or node.raft.has_ready:
            node.turn.step(events, node.now)
            node.turn.finish()
            events = []
            noted = node.noted.take()
            sent += noted.messages
            node.writes += tuple(noted.writes)  # type: ignore[arg-type]  # never a compaction
            if noted.to_apply:
                committed = self._apply(state, node, noted.to_apply, committed)
                events.append(Applied(node.applied))
            for load in noted.loads:
                events.append(EntriesLoaded(load, node.entries[load.first - 1 : load.last]))
        return self._replace(state._replace(committed=committed), at, node, sent)

    def _replace(self, state: State, at: int, node: Node, sent: list[Message]) -> State:
        nodes = (*state.nodes[:at], node, *state.nodes[at + 1 :])
        key = fingerprint(node, node.now)
        keys = (*state.keys[:at], key, *state.keys[at + 1 :])
        messages = state.messages
        if sent:
            new = [(fingerprint(message, 0), message) for message in sent]
            messages = tuple(sorted((*messages, *new), key=lambda each: each[0]))
        leaders = state.leaders
        if node.raft.role is Role.LEADER:
            leaders = self._lead(state, node.raft)
        return state._replace(nodes=nodes, keys=keys, messages=messages, leaders=leaders)

    # Invariants

    def _lead(self, state: State, raft: Raft) -> tuple[tuple[Term, NodeId], ...]:
        leader = raft.term, raft.me.node_id
        if leader in state.leaders:
            return state.leaders
        for term, node_id in state.leaders:
            if term == raft.term:
                raise UnsafeError(f"nodes {node_id} and {raft.me.node_id} both lead term {term}")
        for entry in state.committed:
            if raft.term_at(entry.index) != entry.term:
                raise UnsafeError(f"node {raft.me.node_id} leads without {entry}")
        return (*state.leaders, leader)

    def _apply(
        self, state: State, node: Node, entries: list[Entry], committed: tuple[EntryId, ...]
    ) -> tuple[EntryId, ...]:
        for entry in entries:
            node.applied += 1
            if entry.index != node.applied:
                raise UnsafeError(f"{entry} is applied after {node.applied - 1}")
            if entry.index <= len(committed):
                if committed[entry.index - 1] != entry.id:
                    raise UnsafeError(f"{entry} is applied, and {committed[entry.index - 1]} too")
                continue
            disks = [*state.nodes, node]
            durable = {
                each.raft.me.node_id
                for each in disks
                if len(each.entries) >= entry.index
                and each.entries[entry.index - 1].term == entry.term
            }
            if 2 * len(durable) <= len(state.nodes):
                raise UnsafeError(f"{entry} is applied, and only on the disks of {durable or None}")
            committed = (*committed, entry.id)
        return committed


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument(
        "--depth", type=int, default=12, help="maximum events per schedule (default 12)"
    )
    parser.add_argument("--elected", action="store_true", help="begin with a leader")
    for name, default in Limits()._asdict().items():
        parser.add_argument(f"--{name}", type=int, default=default, help="maximum per schedule")
    arguments = parser.parse_args()
    limits = Limits(arguments.deadlines, arguments.restarts, arguments.commands)
    begun = time.perf_counter()

    def progress(depth: int, states: int) -> None:
        print(f"{depth} events: {states:,} states, {time.perf_counter() - begun:.0f} s", flush=True)

    explorer = Explorer(arguments.nodes, limits)
    if arguments.elected:
        explorer.elect()
    try:
        explorer.run(arguments.depth, progress)
    except UnsafeError as error:
        print(error)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
