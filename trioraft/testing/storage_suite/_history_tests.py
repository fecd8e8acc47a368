"""Model-based storage tests: random writes, truncations, compactions, installs and removals, with
power cuts at random points.

- `LogModel` is the expected state of one group. After a power cut, a storage may recover the state
  after any write from the last confirmed one on. Compacted entries may reappear, but entries that
  an installed snapshot replaced may not.
- `GroupHistory` holds a group's successive states, and `Expectation` those that recovery may yield.
- The step functions apply random operations to both the storage and the model. They obey Raft's
  rules, on which a storage may rely: an index and a term identify an entry and all entries before
  it, a committed entry is never replaced, and no entry is written before its term.
- `NodeHistory` drives all groups of a node, and `HistoryTests` runs it.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence

import attrs

from ..._types import NOTHING, EntryId, GroupKey, Index, Member, Term
from ...core import (
    Compaction,
    Configuration,
    Entry,
    HardState,
    InstallSnapshot,
    encode_configuration,
)
from ...storage import GroupRecord, MultiRaftStorage
from ..sim._disk import LogWindow
from ._parts import (
    Found,
    HeldGroup,
    StorageSuiteBase,
    called,
    configuration_entry,
    entries,
    entry,
    find,
    find_all,
    hold,
    holds,
    installing,
    joining,
    numbered,
    read_log,
    record,
    same,
    serving,
    start_group,
)


@attrs.frozen(kw_only=True)
class LogModel:
    """The state of one group after some writes."""

    record: GroupRecord
    """The group's record, with the newest replica number."""
    hard_state: HardState = HardState()
    log: LogWindow = attrs.field(
        default=attrs.Factory(
            lambda self: LogWindow(configurations=[(0, self.record.configuration)]), takes_self=True
        )
    )
    """All entries after the last installed snapshot, including compacted ones."""
    cuts: tuple[tuple[EntryId, EntryId], ...] = ((NOTHING, NOTHING),)
    """The (log start, snapshot) pair after each compaction since that install, oldest first."""
    commit: Index = 0

    @property
    def last(self) -> EntryId:
        return self.log.last

    @property
    def floor(self) -> Index:
        """Entries up to this index are committed, so they are never replaced."""
        return max(self.commit, self.start.index, self.snapshot.index)

    @property
    def start(self) -> EntryId:
        return self.cuts[-1][0]

    @property
    def snapshot(self) -> EntryId:
        return self.cuts[-1][1]

    def id_at(self, index: Index) -> EntryId:
        return EntryId(self.log.term_at(index), index)

    def written(
        self,
        hard_state: HardState | None,
        new: Sequence[Entry],
        install: InstallSnapshot | None,
        me: Member | None,
    ) -> LogModel:
        log, cuts, commit = self.log.copy(), self.cuts, self.commit
        if install is not None:
            at = install.at
            log.install(at, install.configuration)
            cuts, commit = ((at, at),), max(commit, at.index)
        log.write(new)
        return attrs.evolve(
            self,
            record=self.record if me is None else numbered(self.record, me),
            hard_state=hard_state or self.hard_state,
            log=log,
            cuts=cuts,
            commit=commit,
        )

    def compacted(self, compaction: Compaction) -> LogModel:
        cut = (
            max(self.start, compaction.start, key=_index),
            max(self.snapshot, compaction.snapshot, key=_index),
        )
        return attrs.evolve(
            self, cuts=(*self.cuts, cut), commit=max(self.commit, compaction.commit)
        )

    def differences(self, found: Found) -> Iterator[str]:
        """Yield the differences between a recovered group and this state."""
        if found.record != self.record:
            yield f"the record is {found.record} instead of {self.record}"
        if found.hard_state != self.hard_state:
            yield f"{found.hard_state} instead of {self.hard_state}"
        if (found.start, found.snapshot) not in self.cuts:
            yield (
                f"the log starts after {found.start} with snapshot {found.snapshot}; expected one"
                f" of {list(map(_pair, self.cuts))}"
            )
            return
        if found.commit > self.commit:
            yield f"commit {found.commit}, expected at most {self.commit}"
        expected = self.log.behind(found.start.index, self.last.index)
        if found.log != tuple((each, each.record) for each in expected):
            yield f"the log is {found.ids} instead of {[str(each) for each in expected]}"
            return
        indexes = range(found.start.index, self.last.index + 1)
        # Compare encodings, because equality ignores the index of a configuration.
        if [*map(encode_configuration, found.configurations)] != [
            encode_configuration(self.log.configuration_at(index)) for index in indexes
        ]:
            yield "the configurations differ"


def _index(at: EntryId) -> Index:
    return at.index


def _pair(cut: tuple[EntryId, EntryId]) -> str:
    return f"{cut[0]} with {cut[1]}"


@attrs.define(eq=False)
class Leader:
    """The part of a leader's log needed to respect the Log Matching Property (paper 5.3)."""

    term: Term
    after: Index
    """All entries after this index belong to the leader's own term."""
    known: dict[Index, EntryId] = attrs.Factory(dict)
    """The ids of the entries up to `after`, where they are needed."""

    def id_at(self, index: Index) -> EntryId | None:
        return EntryId(self.term, index) if index > self.after else self.known.get(index)

    def matched(self, model: LogModel) -> Index | None:
        """Return the index up to which a log matches the leader's. Return None if the leader lacks
        committed entries, and so could not have been elected.
        """
        index = model.floor
        if self.id_at(index) != model.id_at(index):
            return None
        while index < model.last.index and self.id_at(index + 1) == model.id_at(index + 1):
            index += 1
        return index


@attrs.define(eq=False)
class GroupHistory:
    """The successive states of one replica, across restarts, from its creation to its removal."""

    born: GroupRecord
    states: list[LogModel] = attrs.field(
        default=attrs.Factory(lambda self: [LogModel(record=self.born)], takes_self=True)
    )
    sequences: list[int] = attrs.Factory(lambda: [0])
    """The sequence number of the write that led to each state. It is 0 for the initial state and
    for compactions, which are never confirmed.
    """
    exists: tuple[bool, ...] = (False,)
    """Whether the group exists. Both values are possible during creation and removal."""
    tombstone: GroupKey | None = None
    """The tombstone to expect if the group does not exist."""
    barred: EntryId = NOTHING
    life: int = 1
    """Counts the replicas with this key on the node. It seeds their payloads, so that entries of
    different replicas can be reported apart.
    """
    leaders: dict[Term, Leader] = attrs.Factory(dict)

    @property
    def key(self) -> GroupKey:
        return self.born.key

    @property
    def model(self) -> LogModel:
        return self.states[-1]

    def confirmed_states(self, group: HeldGroup | None) -> list[LogModel]:
        """Return the states that recovery may yield: the last confirmed one and all later ones."""
        confirmed = 0 if group is None else group.listener.confirmed
        known = [
            number for number, sequence in enumerate(self.sequences) if 0 < sequence <= confirmed
        ]
        return self.states[known[-1] if known else 0 :]

    def settle(self, model: LogModel) -> None:
        """Continue from the state that recovery yielded, and discard the alternatives."""
        self.states, self.sequences = [model], [0]

    def write(
        self,
        group: HeldGroup,
        *new: Entry,
        state: HardState | None = None,
        install: InstallSnapshot | None = None,
        me: Member | None = None,
    ) -> None:
        self.states.append(self.model.written(state, new, install, me))
        self.sequences.append(group.write(*new, state=state, install=install, me=me))

    def compact(self, group: HeldGroup, compaction: Compaction) -> None:
        self.states.append(self.model.compacted(compaction))
        self.sequences.append(0)
        group.log.compact(compaction)


@attrs.frozen
class Expectation:
    """The states of one group that are valid after a power cut at a given moment."""

    key: GroupKey
    exists: tuple[bool, ...]
    tombstone: GroupKey | None
    barred: EntryId
    states: list[LogModel]

    async def check(self, storage: MultiRaftStorage, where: str) -> LogModel | None:
        """Check the recovered group. Return the matching state, or None if it does not exist."""
        recovered = storage.recovered.get(self.key.group_id)
        if recovered is None or (recovered.record is None and recovered.failure is None):
            holds(False in self.exists, f"{self.key} is gone, {where}")
            left = (None, NOTHING) if recovered is None else (recovered.tombstone, recovered.barred)
            same(
                left,
                (self.tombstone, self.barred),
                f"tombstone and barred number of {self.key}, {where}",
            )
            return None
        found = await find(storage, self.key)
        holds(True in self.exists, f"{self.key} should not exist, {where}")
        for state in self.states:
            if not list(state.differences(found)):
                await self._check_snapshot(storage, found.snapshot, where)
                cut = state.cuts.index((found.start, found.snapshot))
                return attrs.evolve(state, cuts=state.cuts[: cut + 1])
        wrong = [f"({'; '.join(state.differences(found))})" for state in self.states]
        raise AssertionError(
            f"{self.key} recovered a state that never existed or is outdated, {where}:"
            f" {' and '.join(wrong)}"
        )

    async def _check_snapshot(self, storage: MultiRaftStorage, at: EntryId, where: str) -> None:
        if at != NOTHING:
            data = await hold(storage, self.key).load_snapshot(at)
            same(data, snapshot_data(self.key, at), f"the snapshot {at} of {self.key}, {where}")


def expect(history: GroupHistory, group: HeldGroup | None) -> Expectation:
    return Expectation(
        history.key,
        history.exists,
        history.tombstone,
        history.barred,
        history.confirmed_states(group),
    )


def snapshot_data(key: GroupKey, at: EntryId) -> bytes:
    return f"{key} {at} ".encode() * (at.index % 90 + 1)


CONFIGURATIONS = tuple(
    Configuration.bootstrap(voters) for voters in ((1, 2, 3), (1, 2, 4), (1,), (1, 2, 3, 4, 5))
)


async def random_step(rng: random.Random, history: GroupHistory, group: HeldGroup) -> None:
    """Perform one random operation that a driver could perform next."""
    choice = rng.random()
    if choice < 0.6:
        write_something(rng, history, group)
    elif choice < 0.75:
        await compact_something(rng, history, group)
    elif choice < 0.85:
        await install_something(rng, history, group)
    else:
        await read_something(rng, history, group)


def write_something(rng: random.Random, history: GroupHistory, group: HeldGroup) -> None:
    """Write a vote, or entries from a leader. The entries may duplicate, extend or replace those in
    the log.
    """
    model = history.model
    term, vote = model.hard_state.term, model.hard_state.vote
    state = None
    if term == 0 or rng.random() < 0.3:
        state = HardState(term + rng.choice((1, 1, 2)), rng.choice((None, 1, 2)))
    elif vote is None and rng.random() < 0.3:
        state = HardState(term, 3)
    me = next_number(rng, model) if rng.random() < 0.1 else None
    if (state is not None or me is not None) and rng.random() < 0.3:
        history.write(group, state=state, me=me)
        return
    term = (state or model.hard_state).term
    while (matched := leader_of(rng, history, term).matched(model)) is None:
        term += 1
        state = HardState(term)
    low = rng.randint(max(model.floor, matched - 3), matched) + 1
    history.write(group, *sent_by(rng, history, term, low), state=state, me=me)


def next_number(rng: random.Random, model: LogModel) -> Member:
    """Return a higher replica number, as assigned when a member is removed and added again."""
    term, index = model.record.me.replica
    return (
        called(term + 1, rng.randint(1, 9))
        if rng.random() < 0.5
        else called(term, index + rng.randint(1, 9))
    )


def leader_of(rng: random.Random, history: GroupHistory, term: Term) -> Leader:
    """Return the leader of a term, inventing one if needed.

    An invented leader's log branches off after the committed entries. It may continue with entries
    of the previous term, if that term has no leader yet.
    """
    leader, model = history.leaders.get(term), history.model
    if leader is not None:
        return leader
    base = rng.randint(max(model.floor, model.last.index - 4), model.last.index)
    known = {index: model.id_at(index) for index in range(model.log.start.index, base + 1)}
    before = term - 1
    if (
        before > max((each.term for each in known.values()), default=0)
        and before not in history.leaders
    ):
        history.leaders[before] = Leader(before, base, dict(known))
        for index in range(base + 1, base + 1 + rng.randint(0, 2)):
            known[index] = EntryId(before, index)
    history.leaders[term] = leader = Leader(term, max(known, default=0), known)
    return leader


def sent_by(rng: random.Random, history: GroupHistory, term: Term, low: Index) -> list[Entry]:
    """Return some entries of a leader's log."""
    ids = [history.leaders[term].id_at(index) for index in range(low, low + rng.randint(1, 4))]
    return [the_entry(history.key, history.life, each) for each in ids if each is not None]


def the_entry(key: GroupKey, life: int, at: EntryId) -> Entry:
    """Return the entry at an index and term. It is a deterministic function of the arguments."""
    rng = random.Random(f"{key} {life} {at}")
    if rng.random() < 0.1:
        return configuration_entry(
            key, at.index, at.term, attrs.evolve(rng.choice(CONFIGURATIONS), index=at.index)
        )
    return entry(key, at.index, at.term, rng.randbytes(rng.choice((0, 20, 300, 1500))))


def matching_last(history: GroupHistory) -> Index:
    """Return the highest index that may be committed: the last that matches the current leader."""
    model = history.model
    leader = history.leaders.get(model.hard_state.term)
    matched = model.last.index if leader is None else leader.matched(model)
    return model.floor if matched is None else matched


async def compact_something(rng: random.Random, history: GroupHistory, group: HeldGroup) -> None:
    model, last = history.model, min(stable_last(history, group), matching_last(history))
    floor = max(model.snapshot.index, model.commit)
    if last <= floor:
        return
    at = model.id_at(rng.randint(floor + 1, last))
    await save(history.key, group, at)
    start = model.id_at(rng.randint(model.start.index, at.index))
    history.compact(group, Compaction(at, start, rng.randint(at.index, last)))


async def install_something(rng: random.Random, history: GroupHistory, group: HeldGroup) -> None:
    """Install a snapshot whose last entry matches the log, conflicts with it, or lies beyond it."""
    model, index = history.model, history.model.floor + rng.randint(1, 4)
    if index <= matching_last(history) and rng.random() < 0.5:
        at, state, term = model.id_at(index), None, model.hard_state.term
        leader_of(rng, history, term)
        if history.leaders[term].id_at(index) != at:
            return  # the newly invented leader's log branches off earlier
    else:
        # Invent a leader of a new term. Its entries before the snapshot are never needed.
        term = max([model.hard_state.term, *history.leaders]) + 1
        at, state = EntryId(term, index), HardState(term)
        history.leaders[term] = Leader(term, index - 1)
    await save(history.key, group, at)
    new = sent_by(rng, history, term, index + 1) if rng.random() < 0.3 else []
    configuration = attrs.evolve(rng.choice(CONFIGURATIONS), index=rng.randint(1, at.index))
    history.write(group, *new, state=state, install=installing(at, configuration))


async def read_something(rng: random.Random, history: GroupHistory, group: HeldGroup) -> None:
    model, stable = history.model, stable_last(history, group)
    if model.start.index < stable:
        first = rng.randint(model.start.index + 1, stable)
        last = rng.randint(first, stable)
        found = await read_log(group.log, first, last, rng.choice((1, 500, 1 << 20)))
        expected = model.log.behind(first - 1, last)
        where = f"entries {first} to {last} of {history.key}"
        same([*map(str, found)], [*map(str, expected)], where)
        records = [each.record for each in expected]
        holds(
            [each.record for each in found] == records,
            f"records differ from those written: {where}",
        )


def stable_last(history: GroupHistory, group: HeldGroup) -> Index:
    """Return the index up to which the log is confirmed and unaffected by writes in flight."""
    states: list[LogModel] = history.confirmed_states(group)
    last = min(state.last.index for state in states)
    stable = max(state.start.index for state in states)
    while stable < last and len({state.id_at(stable + 1) for state in states}) == 1:
        stable += 1
    return stable


async def save(key: GroupKey, group: HeldGroup, at: EntryId) -> None:
    await group.save_snapshot(at, snapshot_data(key, at))


GROUPS = 3


@attrs.define(eq=False)
class NodeHistory:
    """A random history of all groups of a node."""

    rng: random.Random
    groups: dict[int, GroupHistory] = attrs.Factory(
        lambda: {number: GroupHistory(record(GroupKey(number))) for number in range(1, GROUPS + 1)}
    )
    held: dict[int, HeldGroup] = attrs.Factory(dict)
    """The groups that exist in the current process."""

    def expectations(self) -> list[Expectation]:
        return [expect(history, self.held.get(number)) for number, history in self.groups.items()]

    async def begin_life(
        self, storage: MultiRaftStorage, expectations: list[Expectation], where: str
    ) -> None:
        """Check the recovered state against `expectations`, and continue from it."""
        same(
            set(storage.recovered) - set(self.groups),
            set(),
            f"groups that were never created, {where}",
        )
        self.held.clear()
        for number, expectation in zip(self.groups, expectations, strict=True):
            history = self.groups[number]
            model = await expectation.check(storage, where)
            history.exists = (model is not None,)
            if model is not None:
                history.settle(model)
                self.held[number] = hold(storage, history.key)

    async def step(self, storage: MultiRaftStorage) -> None:
        rng = self.rng
        number = rng.choice(sorted(self.groups))
        group = self.held.get(number)
        if group is None:
            await self._make(storage, number)
        elif rng.random() < 0.02:
            await self._remove(storage, number, returns=rng.random() < 0.5)
        else:
            await random_step(rng, self.groups[number], group)
        if rng.random() < 0.3:
            await self.wait_confirmed(rng.choice(sorted(self.groups)))

    async def wait_confirmed(self, number: int) -> None:
        group, history = self.held.get(number), self.groups[number]
        if group is not None and max(history.sequences):
            await group.listener.wait_confirmed(max(history.sequences))

    async def _make(self, storage: MultiRaftStorage, number: int) -> None:
        history = self.groups[number]
        history.exists = (False, True)
        self.held[number] = await start_group(storage, history.key, history.born)
        history.exists = (True,)

    async def return_to(self, storage: MultiRaftStorage, number: int) -> None:
        """Remove a replica while it has writes in flight, and rejoin its group."""
        if number not in self.held:
            await self._make(storage, number)
        for _ in range(5):
            await random_step(self.rng, self.groups[number], self.held[number])
        await self._remove(storage, number, returns=True)
        await self._make(storage, number)
        for _ in range(5):
            await random_step(self.rng, self.groups[number], self.held[number])

    async def _remove(self, storage: MultiRaftStorage, number: int, *, returns: bool) -> None:
        history, key = self.groups[number], self.groups[number].key
        barred = history.model.record.me.replica
        history.exists, history.tombstone, history.barred = (False, True), key, barred
        await storage.remove_group(key)
        del self.held[number]
        if returns:
            self.groups[number] = GroupHistory(
                joining(key, barred), tombstone=key, barred=barred, life=history.life + 1
            )
        else:
            self.groups[number] = GroupHistory(
                record(GroupKey(number, key.incarnation + 1)), tombstone=key, barred=barred
            )


class HistoryTests(StorageSuiteBase):
    """Recovery after random histories."""

    async def test_random_histories_with_power_cuts(self) -> None:
        for seed in self.seeds:
            await self._live(random.Random(f"history {seed}"), seed)

    async def _live(self, rng: random.Random, seed: int) -> None:
        storage = await self.make_storage()
        history = NodeHistory(rng)
        expectations = history.expectations()
        for life in range(1, 6):
            where = f"in process {life} of seed {seed}"
            async with serving(storage):
                await history.begin_life(storage, expectations, where)
                for _ in range(rng.randint(1, 60)):
                    await history.step(storage)
                # There must be no checkpoint between these lines: a write that is confirmed later
                # must not count as confirmed.
                expectations = history.expectations()
                storage = await self.cut_power(storage)
        async with serving(storage):
            await history.begin_life(storage, expectations, f"at the end of seed {seed}")
            before = await find_all(storage)
            key = GroupKey(77)
            group = await start_group(storage, key)
            await group.write_and_wait(*entries(key, 1, 4), state=HardState(1, 1))
            storage = await self.cut_power(storage)
        async with serving(storage):
            after = await find_all(storage)
            same(len(after.pop(77).log), 3, f"the entries of a new group, seed {seed}")
            same(after, before, f"the existing groups, seed {seed}")
