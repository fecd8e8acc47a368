"""Storage tests for a whole node: its identity, groups and peers, and shutdown.

`JoinTests` cover replica numbers, and a node that rejoins a group after its replica was removed.
The old and the new replica have the same group key. The new one has forgotten the old one's votes
and acknowledgements, so the old replica numbers are barred from reuse. It must not inherit any of
the old one's data.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from ..._errors import GroupExistsError, GroupNotFoundError, InvariantError, StorageError
from ..._types import NOTHING, EntryId, GroupKey, Member
from ...core import Compaction, Configuration, HardState, LoadEntries
from ...storage import EVERY_NUMBER, GroupRecord, PeerRecord
from ._parts import (
    CLUSTER_ID,
    NODE_ID,
    ONE,
    TWO,
    Found,
    Listener,
    StorageSuiteBase,
    called,
    entries,
    entry,
    find,
    fresh,
    hold,
    holds,
    implements,
    joining,
    needs,
    numbered,
    record,
    refused,
    same,
    serving,
    shows,
    start_group,
)

SECOND_ONE = GroupKey(1, 2)


class GroupTests(StorageSuiteBase):
    """Identity, groups, peers and shutdown."""

    # -- identity ----------------------------------------------------------------------------------

    async def test_a_new_storage_reports_nothing(self) -> None:
        async with self._life() as storage:
            same((dict(storage.recovered), dict(storage.peers)), ({}, {}), "groups and peers")
            shows(storage, has_room=True, is_full=False)
            same(storage.sync_age(), 0.0, "the age of the oldest write")

    async def test_each_start_is_counted(self) -> None:
        storage = await self.make_storage()
        starts = []
        for _ in range(3):
            starts.append(await storage.open(NODE_ID, CLUSTER_ID))
            following = await self.cut_power(storage)
            await storage.aclose()
            storage = following
        same([start.incarnation for start in starts], [1, 2, 3], "the incarnations")
        for start in starts:
            shows(start, node_id=NODE_ID, cluster_id=CLUSTER_ID)
        same(len({start.store_id for start in starts}), 1, "the number of store ids")
        same(len(bytes.fromhex(starts[0].store_id)), 16, "the bytes of a store id")

    async def test_a_closed_storage_can_be_opened_again(self) -> None:
        """An application may retry with the same object, for example after its port was in use."""
        storage = await self.make_storage()
        await storage.open(NODE_ID, CLUSTER_ID)
        await storage.aclose()
        for index in (1, 2):
            async with serving(storage):
                group = await start_group(storage, ONE)
                await group.write_and_wait(entry(ONE, index))
        async with serving(storage):
            same((await find(storage, ONE)).ids, ["1@1", "2@1"], "the log")

    async def test_another_nodes_or_clusters_storage_is_refused(self) -> None:
        storage = await self.make_storage()
        async with serving(storage):
            await start_group(storage, ONE)
            storage = await self.cut_power(storage)
        for node_id, cluster_id in ((2, CLUSTER_ID), (NODE_ID, "other")):
            with refused(StorageError, "a foreign storage", kind="foreign"):
                await storage.open(node_id, cluster_id)
            following = await self.cut_power(storage)
            await storage.aclose()
            storage = following
        async with serving(storage):
            same((await find(storage, ONE)).record, record(ONE), "the owner's group")

    @needs(implements("open_second"), "the suite does not implement open_second")
    async def test_two_processes_at_once(self) -> None:
        """ST-16: a second process is rejected while the first has the storage open."""
        async with self._life() as storage:
            second = await self.open_second(storage)
            group = await start_group(storage, ONE)
            with refused(StorageError, "a second process", kind="locked"):
                await second.open(NODE_ID, CLUSTER_ID)
            await second.aclose()
            await group.write_and_wait(*entries(ONE, 1, 3))
        same((await self._found()).ids, ["1@1", "2@1"], "the log")

    # -- groups ------------------------------------------------------------------------------------

    async def test_a_new_group_has_no_entries_and_no_vote(self) -> None:
        for _ in range(2):
            async with self._life() as storage:
                await storage.create_group(record(ONE))
                same(await find(storage, ONE), fresh(record(ONE)), "the group")

    async def test_a_group_with_all_kinds_of_members(self) -> None:
        configuration = Configuration(
            frozenset({1, 2, 3}),
            frozenset({1, 4}),
            frozenset({5}),
            frozenset({4}),
            {1: NOTHING, 2: EntryId(3, 17), 5: EntryId(4, 99)},
        )
        made = GroupRecord(
            GroupKey(0, 5), Member(2, EntryId(3, 17)), configuration, class_name="Jobs"
        )
        largest = GroupRecord(
            GroupKey((1 << 63) - 1, (1 << 32) - 1),
            Member(1),
            Configuration.bootstrap([1, (1 << 32) - 1]),
        )
        async with self._life() as storage:
            await storage.create_group(made)
            await storage.create_group(largest)
            same(storage.recovered[0].record, made, "a record")
        async with self._life() as storage:
            same(storage.recovered[0].record, made, "a record")
            same(storage.recovered[(1 << 63) - 1].record, largest, "a record")

    async def test_making_a_group_twice(self) -> None:
        for _ in range(2):
            async with self._life() as storage:
                await storage.create_group(record(ONE))
                await storage.create_group(record(ONE))
                with refused(GroupExistsError, "other members"):
                    await storage.create_group(record(ONE, 1, 2))
                with refused(GroupExistsError, "another incarnation"):
                    await storage.create_group(record(SECOND_ONE))

    async def test_an_unknown_group_has_no_log(self) -> None:
        async with self._life() as storage:
            with refused(GroupNotFoundError, "the log of an unknown group"):
                storage.get_log_storage(1)

    async def test_a_log_is_one_object(self) -> None:
        async with self._life() as storage:
            await storage.create_group(record(ONE))
            holds(
                storage.get_log_storage(1) is storage.get_log_storage(1), "two objects for one log"
            )

    async def test_a_removed_group_leaves_a_tombstone(self) -> None:
        async with self._life() as storage:
            group = await start_group(storage, ONE)
            await group.write_and_wait(*entries(ONE, 1, 5), state=HardState(3, 1))
            await group.save_snapshot(EntryId(1, 3))
            await storage.remove_group(ONE)
            await storage.remove_group(ONE)
        for _ in range(2):
            async with self._life() as storage:
                same(await find(storage, ONE), Found(None, ONE), "the group")
                with refused(GroupNotFoundError, "the log of a removed group"):
                    storage.get_log_storage(1)
                with refused(GroupExistsError, "creating a group that was removed"):
                    await storage.create_group(record(ONE))

    async def test_a_new_incarnation_inherits_nothing(self) -> None:
        await inherits_nothing(self, record(SECOND_ONE))
        async with self._life() as storage:
            await storage.remove_group(SECOND_ONE)
            await storage.create_group(record(GroupKey(1, 3)))
            with refused(GroupNotFoundError, "removing the old group once more"):
                await storage.remove_group(SECOND_ONE)

    async def test_a_removal_takes_what_was_queued_with_it(self) -> None:
        async with self._life() as storage:
            one, two = await start_group(storage, ONE), await start_group(storage, TWO)
            one.write(*entries(ONE, 1, 50), state=HardState(1, 1))
            last = two.write(*entries(TWO, 1, 50), state=HardState(1, 1))
            await storage.remove_group(ONE)
            await two.listener.wait_confirmed(last)
        async with self._life() as storage:
            same(await find(storage, ONE), Found(None, ONE), "the group")
            same(len((await find(storage, TWO)).log), 49, "the entries of the other group")

    # -- peers -------------------------------------------------------------------------------------

    async def test_idle_log_ends_survive_a_clean_stop_if_they_are_kept(self) -> None:
        storage, end = await self.make_storage(), EntryId(term=2, index=7)
        async with serving(storage):
            await storage.create_group(record(ONE))
            await storage.create_group(record(TWO))
            is_kept = storage.idle_log_ends is not None
            storage.note_idle_log_ends({ONE: EntryId(term=1, index=3)})
            storage.note_idle_log_ends({ONE: end})
        async with serving(storage):
            ends = storage.idle_log_ends
            same(ends and dict(ends), {ONE: end} if is_kept else None, "idle_log_ends")

    async def test_peers_are_remembered(self) -> None:
        peers = [
            PeerRecord(2, "ab" * 16, "10.0.0.2:5001", 7),
            PeerRecord(3, None, '[::1]:1 "quoted" \\ ü', 0),
            PeerRecord(4, "00" * 16),
            PeerRecord(5, None, "new:1", 9, "old:1"),
            PeerRecord(6, None, None, 8),
            PeerRecord(7, promised=3000, entry_bytes_max=9),
        ]
        async with self._life() as storage:
            await storage.remember_peer(PeerRecord(2, "ab" * 16, "old:1", 6))
            async with trio.open_nursery() as nursery:
                for peer in peers:
                    nursery.start_soon(storage.remember_peer, peer)
            same(dict(storage.peers), {peer.node_id: peer for peer in peers}, "the peers")
        async with self._life() as storage:
            same(dict(storage.peers), {peer.node_id: peer for peer in peers}, "the peers")

    # -- shutdown ----------------------------------------------------------------------------------

    async def test_a_closed_storage_takes_no_writes(self) -> None:
        storage = await self.make_storage()
        async with serving(storage):
            group = await start_group(storage, ONE)
            await group.write_and_wait(*entries(ONE, 1, 3))
        group.write(*entries(ONE, 3, 4))
        group.log.compact(Compaction(EntryId(1, 1), EntryId(1, 1), 1))
        await trio.testing.wait_all_tasks_blocked()
        same(group.listener.confirmed, 1, "the last confirmed write")
        with refused(StorageError, "a group in a closed storage"):
            await storage.create_group(record(TWO))
        late = Listener()
        storage.get_log_storage(1).attach(late)
        same(len(late.failures), 1, "the failures reported to a late listener")
        shows(storage, has_room=False)
        same(storage.sync_age(), math.inf, "the age of the oldest write")
        await storage.aclose()
        storage = await self.cut_power(storage)
        async with serving(storage):
            same((await find(storage, ONE)).ids, ["1@1", "2@1"], "the log")

    async def test_an_end_in_the_middle_of_writes(self) -> None:
        """Recovery yields the state after the last confirmed write or a later one. Writes are never
        reordered or partially recovered.
        """
        storage = await self.make_storage()
        for round_ in range(1, 9):
            async with serving(storage) as nursery:
                group = await start_group(storage, ONE)
                before = len((await find(storage, ONE)).log)
                states = [(before, (await find(storage, ONE)).hard_state)]
                for number in range(20):
                    low = states[-1][0] + 1
                    state = HardState(round_, 2) if number == 10 else None
                    group.write(
                        *entries(ONE, low, low + 1 + number % 3, term=round_),
                        state=state or (HardState(round_) if not number else None),
                    )
                    states.append(
                        (
                            low + number % 3,
                            state or (HardState(round_) if not number else states[-1][1]),
                        )
                    )
                for _ in range(2 * round_):
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()
            confirmed = group.listener.confirmed
            storage = await self.cut_power(storage)
            async with serving(storage):
                found = await find(storage, ONE)
                holds(
                    (len(found.log), found.hard_state) in states[confirmed:],
                    f"{found.ids[-3:]}, {found.hard_state} after {confirmed} writes",
                )
                storage = await self.cut_power(storage)

    async def test_closing_is_idempotent_and_may_be_cancelled(self) -> None:
        storage = await self.make_storage()
        await storage.open(NODE_ID, CLUSTER_ID)
        with trio.CancelScope() as scope:
            scope.cancel()
            await storage.aclose()
        await storage.aclose()
        storage = await self.cut_power(storage)
        async with serving(storage):
            await start_group(storage, ONE)

    async def test_a_storage_that_was_never_opened_can_be_closed(self) -> None:
        storage = await self.make_storage()
        await storage.aclose()

    # -- cancellation ------------------------------------------------------------------------------

    async def test_cancelling_a_start(self) -> None:
        storage = await self.make_storage()
        async with serving(storage):
            group = await start_group(storage, ONE)
            await group.write_and_wait(*entries(ONE, 1, 9), state=HardState(1, 2))
            storage = await self.cut_power(storage)
        for steps in range(8):
            await cancelled_after(steps, storage.open, NODE_ID, CLUSTER_ID)
            following = await self.cut_power(storage)
            await storage.aclose()
            storage = following
        async with serving(storage):
            shows(await find(storage, ONE), last=EntryId(1, 8), hard_state=HardState(1, 2))

    async def test_cancelling_whoever_waits(self) -> None:
        """Cancel each async method after a few scheduler steps. Repeating the call must work."""
        key = GroupKey(9)
        async with self._life() as storage:
            one = await start_group(storage, ONE)
            await one.write_and_wait(*entries(ONE, 1, 9))
            for steps in range(8):
                await cancelled_after(steps, storage.create_group, record(key))
                await storage.create_group(record(key))
                await cancelled_after(
                    steps, storage.remember_peer, PeerRecord(7, "ab" * 16, "x:1", steps)
                )
                await storage.remember_peer(PeerRecord(7, "ab" * 16, "x:1", steps))
                same(storage.peers[7].address_version, steps, "the version of an address")
                await cancelled_after(steps, read_first, one)
                await one.write_and_wait(entry(ONE, 9 + steps))
                await cancelled_after(steps, storage.remove_group, key)
                await storage.remove_group(key)
                same(storage.recovered[9].tombstone, key, "the tombstone")
                key = GroupKey(9, key.incarnation + 1)
        async with self._life() as storage:
            same(storage.recovered[9].tombstone, GroupKey(9, 8), "the tombstone")
            same(len((await find(storage, ONE)).log), 16, "the entries")


async def read_first(group: Any) -> None:
    await group.log.read(LoadEntries(None, 1, 8, 1 << 20))


async def cancelled_after(steps: int, call: Callable[..., Awaitable[Any]], *arguments: Any) -> None:
    """Start a call, and cancel it after `steps` steps of the event loop."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call, *arguments)
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()


async def inherits_nothing(
    place: StorageSuiteBase,
    made: GroupRecord,
    before: Member | None = None,
    me: Member | None = None,
) -> None:
    """Write to a replica, remove it, and create another in its place. Check that the new one has
    none of the old one's entries, votes or snapshots, even after it has written entries itself.

    Args:
        made: the record of the second replica.
        before: the replica number that the first one learns.
        me: the replica number that the second one learns.
    """
    snapshot = EntryId(1, 4)
    async with place._life() as storage:
        first = await start_group(storage, ONE)
        await first.write_and_wait(
            *entries(ONE, 1, 9, payload=b"first"), state=HardState(3, 1), me=before
        )
        await first.save_snapshot(snapshot)
        first.log.compact(Compaction(snapshot, EntryId(1, 2), 4))
        await storage.remove_group(ONE)
        second = await start_group(storage, made.key, made)
        with refused(StorageError, "the old snapshot", kind="missing"):
            await second.log.snapshots.open(snapshot)
    async with place._life() as storage:
        found = await find(storage, made.key)
        if made.key != ONE:  # the tombstone of an earlier incarnation may be kept
            found = found._replace(tombstone=None)
        same(found, fresh(made), "the second replica")
        second = hold(storage, made.key)
        with refused(StorageError, "the old snapshot, at the next start", kind="missing"):
            await second.log.snapshots.open(snapshot)
        await second.write_and_wait(
            *entries(made.key, 1, 4, payload=b"second"), state=HardState(1, 3), me=me
        )
    async with place._life() as storage:
        found = await find(storage, made.key)
        same({each.payload for each, _ in found.log}, {b"second"}, "the payloads")
        shows(found, ids=["1@1", "2@1", "3@1"], hard_state=HardState(1, 3), start=NOTHING)
        with refused(StorageError, "the old snapshot, later on", kind="missing"):
            await hold(storage, made.key).log.snapshots.open(snapshot)


class JoinTests(StorageSuiteBase):
    """Replica numbers, and successive replicas with the same group key."""

    # -- replica numbers ---------------------------------------------------------------------------

    async def test_a_replica_that_joins_awaits_its_number(self) -> None:
        for _ in range(2):
            async with self._life() as storage:
                await storage.create_group(joining(ONE))
                same(await find(storage, ONE), fresh(joining(ONE)), "the group")

    async def test_a_number_is_learned_with_what_follows_from_it(self) -> None:
        """The number and the state that depends on it are written atomically."""
        async with self._group(ONE, joining(ONE)) as group:
            await group.write_and_wait(
                *entries(ONE, 1, 3, term=4), state=HardState(4, 2), me=called(3, 9)
            )
            await group.write_and_wait(*entries(ONE, 3, 5, term=4))
        for _ in range(2):
            found = await self._found()
            shows(found, record=numbered(joining(ONE), called(3, 9)))
            shows(found, hard_state=HardState(4, 2), last=EntryId(4, 4))

    async def test_the_last_number_counts(self) -> None:
        async with self._life() as storage:
            one = await start_group(storage, ONE)
            two = await start_group(storage, TWO, joining(TWO))
            await one.write_and_wait(me=called(2, 7))
            for number in (EntryId(1, 5), EntryId(1, 6), EntryId(2, 3)):
                await two.write_and_wait(me=called(*number))
        async with self._life() as storage:
            shows(await find(storage, ONE), record=numbered(record(ONE), called(2, 7)))
            shows(await find(storage, TWO), record=numbered(joining(TWO), called(2, 3)))
            await hold(storage, TWO).write_and_wait(me=called(2, 4))
        shows(await self._found(TWO), record=numbered(joining(TWO), called(2, 4)))

    async def test_a_number_only_rises(self) -> None:
        async with self._group(ONE, joining(ONE, EntryId(2, 5))) as group:
            for me in (Member(1), called(1, 9), called(2, 5), Member(2, EntryId(9, 9))):
                with refused(InvariantError, f"the number of {me}"):
                    group.write(me=me)
            last = group.write(me=called(2, 6))
            with refused(InvariantError, "a number that is being written"):
                group.write(me=called(2, 6))
            await group.listener.wait_confirmed(last)
        async with self._life() as storage:
            with refused(InvariantError, "the number of an earlier process"):
                hold(storage, ONE).write(me=called(2, 6))

    # -- barred numbers ----------------------------------------------------------------------------

    async def test_a_tombstone_bars_the_newest_number(self) -> None:
        """A number that is not yet durable is barred too, because the replica may already have used
        it in messages.
        """
        async with self._life() as storage:
            one = await start_group(storage, ONE)
            two = await start_group(storage, TWO, joining(TWO))
            await one.write_and_wait(me=called(1, 5))
            two.write(*entries(TWO, 1, 30), me=called(1, 5))
            two.write(*entries(TWO, 30, 31), me=called(3, 7))
            await storage.remove_group(TWO)
            await storage.remove_group(ONE)
            same(storage.recovered[TWO.group_id].barred, EntryId(3, 7), "the barred number")
        async with self._life() as storage:
            same(await find(storage, ONE), Found(None, ONE, barred=EntryId(1, 5)), "a group")
            same(await find(storage, TWO), Found(None, TWO, barred=EntryId(3, 7)), "a group")

    async def test_what_is_barred_never_falls(self) -> None:
        async with self._life() as storage:
            group = await start_group(storage, ONE, joining(ONE))
            await group.write_and_wait(me=called(4, 5))
            await storage.remove_group(ONE, EntryId(2, 9))
            steps = [
                (None, (4, 5)),
                (EntryId(4, 4), (4, 5)),
                (EntryId(5, 1), (5, 1)),
                (None, (5, 1)),
                (EVERY_NUMBER, EVERY_NUMBER),
            ]
            for asked, expected in steps:
                await storage.remove_group(ONE, asked)
                found = storage.recovered[1].barred
                same(found, EntryId(*expected), f"the barred number after barring {asked}")
            await storage.remove_group(TWO, EntryId(7, 7))
        async with self._life() as storage:
            same(await find(storage, ONE), Found(None, ONE, barred=EVERY_NUMBER), "a group")
            stranger = Found(None, TWO, barred=EntryId(7, 7))
            same(await find(storage, TWO), stranger, "a group that never existed here")

    async def test_who_may_come_back(self) -> None:
        async with self._life() as storage:
            for key in (ONE, TWO):
                await (await start_group(storage, key, joining(key))).write_and_wait(
                    me=called(4, 5)
                )
            await storage.remove_group(ONE)
            await storage.remove_group(TWO, EVERY_NUMBER)
        async with self._life() as storage:
            for key in (ONE, TWO):
                with refused(GroupExistsError, "bootstrapping over a tombstone"):
                    await storage.create_group(record(key))
                with refused(GroupExistsError, "a numbered member over a tombstone"):
                    await storage.create_group(numbered(joining(key), called(4, 6)))
                with refused(GroupExistsError, "a replica that bars less than the tombstone"):
                    await storage.create_group(joining(key, EntryId(4, 4)))
            with refused(GroupExistsError, "a replica where every number is barred"):
                await storage.create_group(joining(TWO, EVERY_NUMBER))
            await storage.create_group(joining(ONE, EntryId(4, 5)))
            await storage.create_group(joining(GroupKey(2, 2)))
        async with self._life() as storage:
            shows(await find(storage, ONE), record=joining(ONE, EntryId(4, 5)))
            shows(await find(storage, GroupKey(2, 2)), record=joining(GroupKey(2, 2)))
            await storage.remove_group(ONE)  # before it learned its own number
            shows(storage.recovered[1], barred=EntryId(4, 5))

    # -- successive replicas -----------------------------------------------------------------------

    async def test_a_second_life_inherits_nothing(self) -> None:
        number = EntryId(1, 5)
        await inherits_nothing(self, joining(ONE, number), before=called(*number), me=called(2, 2))

    async def test_who_held_the_first_life_has_nothing_to_do_with_the_second(self) -> None:
        async with self._life() as storage:
            first = await start_group(storage, ONE)
            await first.write_and_wait(
                *entries(ONE, 1, 9, payload=b"first"), state=HardState(3, 1), me=called(1, 5)
            )
            late = await first.log.snapshots.create(EntryId(1, 4))
            await late.append(b"first")
            await storage.remove_group(ONE)
            heard = list(first.listener.heard)
            second = await start_group(storage, ONE, joining(ONE, EntryId(1, 5)))
            holds(second.log is not first.log, "a new replica needs a new log object")
            await second.write_and_wait(*entries(ONE, 1, 9, payload=b"second"), me=called(1, 6))
            await second.save_snapshot(EntryId(1, 3), b"second")
            with refused(InvariantError, "a write of the removed replica"):
                first.write(*entries(ONE, 9, 10))
            with refused(InvariantError, "a compaction of the removed replica"):
                first.log.compact(Compaction(EntryId(1, 3), EntryId(1, 3), 3))
            with refused(InvariantError, "a listener of the removed replica"):
                first.log.attach(first.listener)
            with refused(StorageError, "a read of the removed replica"):
                await first.log.read(LoadEntries(None, 1, 8, 1 << 20))
            with refused(StorageError, "a snapshot of the removed replica"):
                await late.commit()
            await late.discard()
            with refused(StorageError, "reading the new snapshot through the old log"):
                await first.log.snapshots.open(EntryId(1, 3))
            try:
                await first.log.snapshots.remove(EntryId(1, 3))
            except StorageError:
                pass  # rejecting and ignoring are both fine
            await second.write_and_wait(*entries(ONE, 9, 12, payload=b"second"))
            same(first.listener.heard, heard, "notifications to the removed replica")
            same(await second.load_snapshot(EntryId(1, 3)), b"second", "the new replica's snapshot")
        async with self._life() as storage:
            found = await find(storage, ONE)
            same([each.payload for each, _ in found.log], [b"second"] * 11, "the payloads")
            shows(found, record=numbered(joining(ONE), called(1, 6)))
            data = await hold(storage, ONE).load_snapshot(EntryId(1, 3))
            same(data, b"second", "the new replica's snapshot")

    async def test_many_lives_of_one_key(self) -> None:
        """Each replica is removed by the process that created it, or by the next one. Some never
        learn their number.
        """
        barred = NOTHING
        for life in range(8):
            async with self._life() as storage:
                group = await start_group(storage, ONE, joining(ONE, barred))
                found = await find(storage, ONE)
                same(found.log, (), f"the initial entries of replica {life}")
                if life % 3:
                    barred = EntryId(life, 1 + life)
                    await group.write_and_wait(
                        *entries(ONE, 1, 3 + life, payload=b"%d" % life), me=Member(1, barred)
                    )
                if life % 2:
                    await storage.remove_group(ONE)
            async with self._life() as storage:
                await storage.remove_group(ONE)
                left = Found(None, ONE, barred=barred)
                same(await find(storage, ONE), left, f"the tombstone of replica {life}")
                with refused(GroupNotFoundError, "the log of a removed group"):
                    storage.get_log_storage(1)
                if life % 4 < 2:
                    # Create and remove the next replica within one process.
                    await storage.create_group(joining(ONE, barred))
                    await storage.remove_group(ONE)
