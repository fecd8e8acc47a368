"""`Session` against a fake group: the requests that it sends, and how calls end."""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.sessions import ID, FakeGroup
from trioraft import (
    BusyError,
    GroupStoppedError,
    NotLeaderError,
    OutcomeUnknownError,
    ProposalDroppedError,
    SessionExpiredError,
    WireError,
)
from trioraft.sessions._session import CLAIMS, WINDOW_MAX
from trioraft.sessions._session_table import ANSWER_BYTES_MAX

TURNED_AWAY = (
    NotLeaderError(2),
    BusyError("full"),
    ProposalDroppedError("replaced"),
    OutcomeUnknownError("lost"),
)


async def test_retries_reuse_the_sequence_number() -> None:
    group = FakeGroup([*TURNED_AWAY, "done"])
    with trio.fail_after(5):
        assert await group.session().propose("x") == "done"
    assert group.asked == [(1, 0, b"x")] * 5


@pytest.mark.parametrize("answer", [ValueError("declared"), WireError("refused")])
async def test_a_final_error_is_not_retried(answer: Exception) -> None:
    group = FakeGroup([answer])
    session = group.session()
    with trio.fail_after(5):
        with pytest.raises(type(answer)):
            await session.propose("x")
        await session.propose("y")
    assert group.asked == [(1, 0, b"x"), (2, 1, b"y")]


async def test_an_unencodable_command_uses_no_sequence_number() -> None:
    group = FakeGroup()
    session = group.session()
    with trio.fail_after(5), pytest.raises(WireError):
        await session.propose(5)
    assert (session.next_sequence, group.asked) == (1, [])


@pytest.mark.parametrize("before", TURNED_AWAY, ids=lambda error: type(error).__name__)
@pytest.mark.parametrize(
    "end", [GroupStoppedError(7), SessionExpiredError(ID)], ids=lambda error: type(error).__name__
)
async def test_a_failed_call_reports_whether_its_outcome_is_unknown(
    before: Exception, end: Exception
) -> None:
    group = FakeGroup([before, BusyError("full"), end])
    session = group.session(next_sequence=9)
    is_unknown = isinstance(before, OutcomeUnknownError)
    with (
        trio.fail_after(5),
        pytest.raises(OutcomeUnknownError if is_unknown else type(end)) as caught,
    ):
        await session.propose("x")
    assert str(end) in str(caught.value)
    if is_unknown:
        assert caught.value.request_id == (ID, 9)  # type: ignore[attr-defined]  # an OutcomeUnknownError
    with trio.fail_after(5), pytest.raises(type(end)):
        group.answers = [end]
        await session.propose("the next one is not the worse for it")


class TestAcknowledging:
    async def test_a_command_in_flight_is_not_acknowledged(self) -> None:
        held = trio.Event()
        group = FakeGroup(holds={2: held})
        session = group.session()
        with trio.fail_after(5):
            await session.propose("a")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(session.propose, "b")
                await trio.testing.wait_all_tasks_blocked()
                await session.propose("c")
                await session.propose("d")
                held.set()
            await session.propose("e")
        assert group.acknowledged == [(1, 0), (2, 1), (3, 1), (4, 1), (5, 4)]

    async def test_a_cancelled_command_can_be_retried_for_a_while(self) -> None:
        group = FakeGroup(holds={1: trio.Event()})
        session = group.session()
        with trio.fail_after(5):
            with trio.move_on_after(0):
                await session.propose("given up")
            for _ in range(CLAIMS):
                await session.propose("x")
            assert {acknowledged for _, acknowledged in group.acknowledged} == {0}, (
                "its answer is kept"
            )
            group.holds.clear()
            assert await session.propose("given up", sequence=1) == 1
            assert group.asked[-1] == (1, 0, b"given up")
            await session.propose("y")
            assert group.acknowledged[-1][1] == CLAIMS + 1

    async def test_a_cancelled_command_is_eventually_acknowledged(self) -> None:
        group = FakeGroup(holds={1: trio.Event()})
        session = group.session()
        with trio.fail_after(5):
            with trio.move_on_after(0):
                await session.propose("given up")
            for _ in range(CLAIMS + 1):
                await session.propose("x")
            assert group.acknowledged[-1] == (CLAIMS + 2, CLAIMS + 1)

    async def test_many_cancelled_commands_do_not_block_the_session(self) -> None:
        group = FakeGroup(holds={sequence: trio.Event() for sequence in range(1, 2001)})
        session = group.session()
        with trio.fail_after(10):
            async with trio.open_nursery() as patient:
                patient.start_soon(session.propose, "for as long as it takes")
                await trio.testing.wait_all_tasks_blocked()
                for _ in range(1999):
                    with trio.move_on_after(0):
                        await session.propose("given up")
                assert len(session._given_up) <= 2 * CLAIMS, "while the first one holds up the rest"
                group.holds[1].set()
            assert await session.propose("next") == 2001
            assert group.acknowledged[-1] == (2001, 2000 - CLAIMS)
            assert len(session._given_up) <= CLAIMS

    async def test_a_resumed_session_continues_at_the_given_sequence(self) -> None:
        group = FakeGroup()
        session = group.session(next_sequence=7)
        with trio.fail_after(5):
            assert await session.propose("old", sequence=4) == 4
            assert await session.propose("new") == 7
        assert group.asked == [(4, 3, b"old"), (7, 6, b"new")]
        assert session.next_sequence == 8

    async def test_an_old_command_is_not_acknowledged_during_its_retry(self) -> None:
        group = FakeGroup(holds={4: trio.Event()})
        session = group.session(next_sequence=7)
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: session.propose("old", sequence=4))
                await trio.testing.wait_all_tasks_blocked()
                await session.propose("new")
                group.holds[4].set()
            await session.propose("newer")
        assert group.acknowledged == [(4, 3), (7, 3), (8, 7)]


class TestWindow:
    """The number of commands in flight depends on the size of their results."""

    async def test_the_window_starts_small_and_grows_with_small_results(self) -> None:
        group = FakeGroup(
            holds={0: trio.Event()} | {sequence: trio.Event() for sequence in range(1, 3_001)}
        )
        session, reached = group.session(), []
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for _ in range(3_000):
                    nursery.start_soon(session.propose, "x")
                while len(group.asked) < 3_000:
                    await trio.testing.wait_all_tasks_blocked()
                    reached.append(len(group.asked))
                    for sequence, _, _ in group.asked:
                        group.holds[sequence].set()
                    await trio.testing.wait_all_tasks_blocked()
                for hold in group.holds.values():
                    hold.set()
        assert reached[0] == 128
        assert len(reached) <= 3, "each round trip lets more of them go than were under way"
        assert sorted(sequence for sequence, _, _ in group.asked) == list(range(1, 3_001))
        assert session._window == WINDOW_MAX

    @pytest.mark.parametrize(
        "answer, window",
        [(b"x" * ANSWER_BYTES_MAX, 128), (b"x" * 10 * ANSWER_BYTES_MAX, 16), ({"of": "any"}, 128)],
        ids=["cached", "held", "unknown"],
    )
    async def test_a_large_result_shrinks_the_window_at_once(
        self, answer: Any, window: int
    ) -> None:
        group = FakeGroup()
        session = group.session()
        with trio.fail_after(10):
            for _ in range(100):
                await session.propose("x")
            assert session._window == WINDOW_MAX
            group.answers = [answer]
            await session.propose("x")
            assert session._window == window

    async def test_a_cancelled_command_does_not_block_the_smallest_window(self) -> None:
        group, answer = FakeGroup(holds={1: trio.Event()}), bytes(4 << 20)
        session = group.session()
        with trio.move_on_after(0):
            await session.propose("x")
        with trio.fail_after(10):
            for _ in range(100):
                group.answers = [answer]
                assert await session.propose("x") is answer

    async def test_commands_beyond_the_window_are_sent_in_order(self) -> None:
        seed = random.randrange(1 << 30)
        generator = random.Random(seed)
        group = FakeGroup(holds={sequence: trio.Event() for sequence in range(1, 301)})
        session = group.session()
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                for _ in range(300):
                    nursery.start_soon(session.propose, "x" * generator.randrange(9))
                while len(group.asked) < 300:
                    await trio.testing.wait_all_tasks_blocked()
                    waiting = [
                        sequence
                        for sequence, _, _ in group.asked
                        if not group.holds[sequence].is_set()
                    ]
                    assert max(waiting) < min(waiting) + session._window, seed
                    group.answers = [b"x" * ANSWER_BYTES_MAX]
                    group.holds[generator.choice(waiting)].set()
                for hold in group.holds.values():
                    hold.set()


class TestOpening:
    """An implicit session is opened by its first command."""

    async def test_concurrent_commands_share_one_open_request(self) -> None:
        group = FakeGroup()
        session = group.session(session_id=0)
        assert group.opened == []
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                for _ in range(50):
                    nursery.start_soon(session.propose, "x")
        assert group.opened == [ID]
        assert len(group.asked) == 50

    @pytest.mark.parametrize("refusal", TURNED_AWAY, ids=lambda error: type(error).__name__)
    async def test_opening_is_retried(self, refusal: Exception) -> None:
        group = FakeGroup([refusal, ID])
        session = group.session(session_id=0)
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                for _ in range(50):
                    nursery.start_soon(session.propose, "x")
        assert len(group.opened) == 2
        assert len(group.asked) == 50

    async def test_another_caller_opens_the_session_if_the_first_is_cancelled(self) -> None:
        group = FakeGroup(holds={0: trio.Event()})
        session = group.session(session_id=0)
        with trio.fail_after(5):
            async with trio.open_nursery() as others, trio.open_nursery() as first:
                first.start_soon(session.propose, "x")
                await trio.testing.wait_all_tasks_blocked()
                for _ in range(50):
                    others.start_soon(session.propose, "y")
                await trio.testing.wait_all_tasks_blocked()
                group.holds.clear()
                group.answers = [ID]
                first.cancel_scope.cancel()
        assert len(group.opened) == 2
        assert [command for _, _, command in group.asked] == [b"y"] * 50

    async def test_a_stopped_replica_fails_all_callers(self) -> None:
        group = FakeGroup([GroupStoppedError(7)] * 50)
        session, errors = group.session(session_id=0), list[Exception]()

        async def ask() -> None:
            try:
                await session.propose("x")
            except GroupStoppedError as error:
                errors.append(error)

        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                for _ in range(50):
                    nursery.start_soon(ask)
        assert len(errors) == 50


@pytest.mark.parametrize("answer", [None, NotLeaderError(None), GroupStoppedError(7)])
async def test_closing_is_tried_once(answer: Exception | None) -> None:
    group = FakeGroup([answer])
    with trio.fail_after(5):
        async with group.session():
            pass
    assert len(group.closed) == 1
