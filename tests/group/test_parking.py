"""`Parking` on its own: topics, prefixes, lines, marks and rounds."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from trioraft.group._parking import RELAY_SECONDS, ROUND_SECONDS, Attempt, Condition, Parking


class Replica:
    def __init__(self, nursery):
        self.parking, self.nursery = Parking(), nursery
        self.index, self.has_leader = 0, True

    async def park(self, *topics, prefix=None, line=None, timeout=None, seconds=ROUND_SECONDS):
        query = Query(self, Condition(topics, prefix, line, timeout))
        self.nursery.start_soon(query.wait, seconds)
        await wait_all_tasks_blocked()
        query.runs.clear()
        return query

    async def apply(self, *topics, mark=0):
        self.index += 1
        for topic in topics:
            self.parking.notify(self.index, topic, mark)
        self.parking.reach(self.index)
        await wait_all_tasks_blocked()


class Query:
    def __init__(self, replica, condition):
        self.replica, self.condition = replica, condition
        self.runs, self.outcome, self.duration = [], "waiting", 0
        self.scope = trio.CancelScope()

    async def run(self, quiet):
        self.runs.append(quiet)
        attempt = Attempt(b"", self.replica.index, self.condition)
        await trio.sleep(self.duration)
        return attempt

    async def wait(self, seconds):
        replica = self.replica
        with self.scope:
            self.outcome = await replica.parking.wait(
                self.run, lambda: replica.index, lambda: replica.has_leader, seconds
            )


@pytest.fixture
def replica(nursery):
    return Replica(nursery)


def runs(*queries):
    return [len(each.runs) for each in queries]


@pytest.mark.parametrize(
    ("topic", "expected"),
    [
        ("a", [1, 0, 0, 1]),
        ("a/", [0, 1, 0, 1]),
        ("a/b", [1, 1, 1, 1]),
        ("a/bc", [0, 1, 1, 1]),
        ("", [0, 0, 0, 1]),
        (None, [1, 1, 1, 1]),
    ],
)
async def test_a_notification_wakes_its_topic_and_its_prefixes(replica, topic, expected):
    queries = [await replica.park("a", "a/b")]
    queries += [await replica.park(prefix=prefix) for prefix in ("a/", "a/b", "")]
    await replica.apply(topic, topic)
    assert runs(*queries) == expected


async def test_a_notification_is_delivered_only_when_its_entry_is_applied(replica):
    query = await replica.park("a")
    replica.parking.notify(2, "a")
    await replica.apply()
    assert runs(query) == [0]
    await replica.apply()
    assert runs(query) == [1]


async def test_a_command_that_overtakes_a_running_query_is_not_missed(replica):
    query = await replica.park("a")
    query.duration = 0.1
    await replica.apply("a")
    query.condition = None
    await replica.apply("a")
    await trio.sleep(0.5)
    assert query.outcome == Attempt(b"", 2, None)


async def test_a_slow_query_sleeps_although_commands_keep_overtaking_it(replica):
    query = await replica.park("a")
    query.duration = 0.1
    await replica.apply("a")
    for _ in range(50):
        await replica.apply("b")
        await trio.sleep(0.03)
    assert runs(query) == [2]


async def test_a_query_learns_the_mark_up_to_which_nothing_concerned_it(replica):
    query = await replica.park("a")
    await replica.apply("b", mark=7)
    await replica.apply("b")
    await replica.apply("a", mark=8)
    await replica.apply("b", mark=9)
    for has_changed in (False, True):
        replica.parking.wake_all(has_changed=has_changed)
        await wait_all_tasks_blocked()
    await trio.sleep(ROUND_SECONDS + 1)
    assert query.runs == [7, 9, None, 9]


async def test_each_notification_wakes_one_query_of_a_line(replica):
    line = [await replica.park(line="jobs") for _ in range(3)]
    await replica.apply("jobs")
    assert runs(*line) == [1, 0, 0]
    await replica.apply("jobs", "jobs")
    assert runs(*line) == [2, 1, 0]


async def test_a_query_keeps_its_place_in_line_while_it_runs(replica):
    line = [await replica.park(f"own/{number}", line="jobs") for number in range(3)]
    await replica.apply("own/2")
    await replica.apply("jobs")
    assert runs(*line) == [1, 0, 1]


@pytest.mark.parametrize("how", ["result", "cancelled", "another line"])
async def test_the_next_in_line_runs_soon_after_the_first_has_left(replica, how):
    first, second, third = [await replica.park(line="jobs") for _ in range(3)]
    if how == "cancelled":
        first.scope.cancel()
    else:
        first.condition = None if how == "result" else Condition((), None, "other", None)
        await replica.apply("jobs")
    await trio.sleep(RELAY_SECONDS - 0.01)
    assert runs(second, third) == [0, 0]
    await trio.sleep(2)
    assert runs(second, third) == [1, 0]


async def test_the_end_of_a_round_further_back_does_not_disturb_the_line(replica):
    first = await replica.park(line="jobs")
    second = await replica.park(line="jobs", seconds=1)
    await trio.sleep(2)
    assert second.outcome.condition == second.condition
    assert runs(first) == [0]


async def test_only_the_first_in_line_has_a_timeout(replica):
    line = [await replica.park(line="jobs", timeout=1) for _ in range(2)]
    await trio.sleep(2.5)
    assert runs(*line) == [2, 0]


async def test_a_timeout_of_zero_is_not_a_busy_loop(replica):
    query = await replica.park(timeout=0)
    await trio.sleep(0.105)
    assert runs(query) == [10]


async def test_a_replica_without_a_leader_parks_nothing(replica):
    query = await replica.park("a")
    replica.has_leader = False
    await replica.apply(None)
    assert (query.outcome, len(replica.parking)) == (None, 0)


@pytest.mark.parametrize(
    ("options", "is_overdue"), [({}, True), ({"line": "b"}, False), ({"timeout": 60}, False)]
)
async def test_a_result_without_a_notification_is_marked(replica, options, is_overdue):
    query = await replica.park("a", **options)
    query.condition = None
    await replica.apply()
    await trio.sleep(ROUND_SECONDS + 1)
    assert query.outcome.is_overdue is is_overdue


async def test_cancelled_queries_leave_nothing_behind(replica):
    for query in [await replica.park("a", prefix="b", line="c") for _ in range(2)]:
        query.scope.cancel()
    await replica.apply("d")
    assert [name for name in Parking.__slots__ if getattr(replica.parking, name)] == []
