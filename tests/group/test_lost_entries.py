"""Callers of overwritten entries get an error, even if the log never reaches their index."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import attrs
import pytest
import trio
import trio.testing

from tests.support.group.applier import Bench, Caller
from tests.support.group.taking_kit import Recorder
from tests.support.manager.cluster import Cluster, eventually, running_cluster
from tests.support.manager.groups import leader_and_other
from trioraft import GroupStoppedError, NotLeaderError, OutcomeUnknownError, ProposalDroppedError
from trioraft._types import NOTHING, EntryId
from trioraft.core import Raft
from trioraft.group._leadership import OutcomeResolver
from trioraft.sessions._waiter import Proposals, Waiter


class TestProposals:
    def test_applying_a_newer_term_drops_later_proposals_of_older_terms(self) -> None:
        proposals, old, older, same = Proposals(), Caller(), Caller(), Caller()
        proposals.add(old, EntryId(2, 7))
        proposals.add(older, EntryId(1, 9))
        proposals.add(same, EntryId(3, 9))
        proposals.answer(5, 2, None)
        assert isinstance(older.error, ProposalDroppedError)
        assert (old.error, same.error, len(proposals)) == (None, None, 2)
        proposals.answer(6, 3, None)
        assert isinstance(old.error, ProposalDroppedError)
        assert (same.error, len(proposals)) == (None, 1)
        proposals.answer(9, 3, "done")
        assert (same.result, len(proposals)) == ("done", 0)

    def test_a_snapshot_of_a_newer_term_drops_them_too(self) -> None:
        proposals, covered, behind = Proposals(), Caller(), Caller()
        proposals.add(covered, EntryId(1, 5))
        proposals.add(behind, EntryId(1, 9))
        proposals.abandon_to(6, "a snapshot")
        proposals.begin_term(2)
        assert isinstance(covered.error, OutcomeUnknownError)
        assert isinstance(behind.error, ProposalDroppedError)
        assert len(proposals) == 0


async def test_callers_of_a_deposed_leader_get_an_error_in_an_idle_group() -> None:
    async with running_cluster() as cluster:
        with trio.fail_after(120):
            leader, _ = await leader_and_other(cluster)
            cluster.network.isolate(leader.node_id)
            group, answers = leader.group(), list[Exception]()

            async def propose(number: int) -> None:
                with pytest.raises(ProposalDroppedError) as caught:
                    await group.propose(number)
                answers.append(caught.value)

            async with trio.open_nursery() as nursery:
                for number in range(5):
                    nursery.start_soon(propose, number)
                await deposed(cluster, leader.node_id)
                last = group.status().last_index
                cluster.network.heal_all()
            assert len(answers) == 5
            assert group.status().last_index < last, "the log has grown: this shows nothing"
            assert await cluster.settle() == []


async def deposed(cluster: Cluster, node_id: int) -> None:
    new = await cluster.leader(among=set(cluster.node_ids) - {node_id})
    await eventually(lambda: new.group().status().applied_index == new.group().status().last_index)


@attrs.define(eq=False)
class Replica:
    """A fake log with given terms, and an applier whose applied index the test sets."""

    terms: dict[int, int]
    start: EntryId = NOTHING
    commit_index: int = 0
    is_removed: bool = False
    applier: Any = attrs.Factory(lambda: Bench(Recorder()).applier)

    @property
    def log(self) -> Any:
        return SimpleNamespace(start=self.start)

    def term_at(self, index: int) -> int:
        return self.terms.get(index, 0)

    async def fate(self, at: EntryId) -> str:
        with trio.fail_after(5):
            return (
                await OutcomeResolver(cast(Raft, self), self.applier)
                .unknown("lost", at.index, at.term)
                .fate()
            )

    def apply_to(self, index: int) -> None:
        self.applier._advance(index)


class TestFates:
    async def test_an_applied_or_overwritten_entry_resolves_at_once(self) -> None:
        replica = Replica({1: 1, 2: 2})
        replica.apply_to(2)
        assert await replica.fate(EntryId(1, 1)) == "applied"
        assert await replica.fate(EntryId(1, 2)) == "dropped"

    async def test_the_outcome_waits_for_the_applied_index(self) -> None:
        replica, fates = Replica({1: 1, 2: 1, 3: 1}), list[str]()

        async def ask(index: int) -> None:
            fates.append(await replica.fate(EntryId(1, index)))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, 3)
            for index in (1, 2):
                replica.apply_to(index)
                await trio.testing.wait_all_tasks_blocked()
                assert fates == []
            replica.apply_to(3)
        assert fates == ["applied"]
        assert replica.applier.waiting == 0

    async def test_a_newer_term_at_an_earlier_index_means_dropped(self) -> None:
        replica, fates = Replica({1: 1, 2: 3, 3: 3}), list[str]()

        async def ask() -> None:
            fates.append(await replica.fate(EntryId(2, 9)))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await trio.testing.wait_all_tasks_blocked()
            replica.apply_to(1)
            await trio.testing.wait_all_tasks_blocked()
            assert fates == []
            replica.apply_to(2)
        assert fates == ["dropped"]
        assert await replica.fate(EntryId(2, 9)) == "dropped", "known at once"

    async def test_a_compacted_entry_has_an_unknown_outcome(self) -> None:
        replica = Replica({5: 1}, start=EntryId(1, 5))
        replica.apply_to(5)
        assert await replica.fate(EntryId(1, 5)) == "unknown"

    @pytest.mark.parametrize(
        "error", [GroupStoppedError(7), NotLeaderError(None)], ids=["stopped", "removed"]
    )
    async def test_a_stop_or_removal_while_waiting_gives_an_unknown_outcome(
        self, error: Exception
    ) -> None:
        replica, fates = Replica({1: 1}), list[str]()
        replica.apply_to(1)

        async def ask() -> None:
            fates.append(await replica.fate(EntryId(1, 5)))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await trio.testing.wait_all_tasks_blocked()
            if isinstance(error, GroupStoppedError):
                replica.applier.close(error)
            else:
                replica.applier.abandon_from(2, error)
        assert fates == ["unknown"]

    async def test_a_removed_replica_cannot_resolve_later_entries(self) -> None:
        replica = Replica({1: 1, 2: 1}, commit_index=2, is_removed=True)
        replica.apply_to(2)
        assert await replica.fate(EntryId(1, 5)) == "unknown"
        assert await replica.fate(EntryId(1, 2)) == "applied"

    async def test_cancellation_removes_the_waiter(self) -> None:
        replica = Replica({1: 1})
        with trio.move_on_after(1) as scope:
            await replica.fate(EntryId(1, 5))
        assert scope.cancelled_caught
        assert replica.applier.waiting == 0


async def test_a_waiter_completes_once() -> None:
    proposals, waiter = Proposals(), Waiter()
    proposals.add(waiter, EntryId(1, 4))
    proposals.answer(2, 2, None)
    proposals.answer(4, 2, "of another")
    with trio.fail_after(5), pytest.raises(ProposalDroppedError, match="4@1"):
        await waiter.wait()
