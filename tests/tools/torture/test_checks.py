"""Each check of `application` accepts a correct history, and rejects wrong ones."""

from __future__ import annotations

import math
from decimal import Decimal

import attrs
import pytest

from trioraft.testing import PropertyViolation

from .clients import Attempt, Backup, as_of
from .counts import check_counts
from .database import Request, Transfer, check_books
from .locks import TTL, Hold, Resource, check_holds
from .maps import Access, Price, check_maps, number_of, price_of
from .queues import Delivery, Put, Route, Task, check_jobs, deliveries_before


def done(began, result=None):
    return {"began": began, "ended": began + 1, "outcome": "done", "result": result}


def rejects(name):
    return pytest.raises(PropertyViolation, match=name)


def test_a_backup_has_earlier_calls_and_may_have_overlapping_ones():
    before, during, after = (Attempt(**done(began, "result")) for began in (0, 3, 6))
    assert as_of([before, during, after], Backup(2, 5)) == [before, Attempt(began=3)]


# --- maps -----------------------------------------------------------------------------------------

WRITES = (Access("a", "write", 1, **done(0, True)), Access("a", "change", 2, 1, **done(2, True)))


def test_correct_maps_pass():
    history = [
        *WRITES,
        Access("a", "read", **done(4, 2)),
        Access("mirrored/0", "write", 3, began=6),
    ]
    assert check_maps(history, [{"a": 2}, {}], 9)["map results"] == 3
    check_maps(history, [{"a": 2, "mirrored/0": 3}, {"mirrored/0": 3}], 9)
    check_maps(as_of(history, Backup(1.5, 2.5)), [{"a": 1}, {}], 9)


@pytest.mark.parametrize(
    ("history", "contents"),
    [
        pytest.param([*WRITES, Access("a", "read", **done(4, 1))], {"a": 2}, id="stale read"),
        pytest.param(WRITES, {"a": 1}, id="lost write"),
        pytest.param(WRITES, {}, id="lost key"),
        pytest.param(WRITES, {"a": 2, "b": 1}, id="key that nobody wrote"),
        pytest.param(
            [*WRITES, Access("a", "change", 3, 1, **done(4, True))], {"a": 3}, id="put_if"
        ),
        pytest.param([attrs.evolve(WRITES[0], outcome="no effect")], {"a": 1}, id="aborted write"),
        pytest.param(as_of(WRITES, Backup(1.2, 1.8)), {"a": 2}, id="write after the backup"),
    ],
)
def test_a_wrong_map_is_rejected(history, contents):
    with rejects("linearizability"):
        check_maps(history, [contents, {}], 9)


def test_half_of_a_transaction_is_rejected():
    with rejects("atomicity"):
        check_maps([Access("mirrored/0", "write", 3, began=0)], [{"mirrored/0": 3}, {}], 9)


@pytest.mark.parametrize("price", [{"number": 7}, Price(7, Decimal(7), price_of(7).day)])
def test_a_changed_value_is_rejected(price):
    assert number_of(price_of(7)) == 7
    with rejects("typed values"):
        number_of(price)


# --- locks ----------------------------------------------------------------------------------------

FIRST = Hold(5, called=0, entered=1, left=2 * TTL, was_intact=True)
EXPIRED = attrs.evolve(FIRST, was_intact=False, was_rejected=True)


def test_correct_holds_pass():
    assert check_holds([FIRST, Hold(6, 0, 2 * TTL)])["lock grants"] == 2
    assert check_holds([EXPIRED, Hold(6, 0, TTL)])["lock holders fenced off"] == 1


@pytest.mark.parametrize(
    ("name", "holds"),
    [
        ("rising tokens", [FIRST, Hold(5, 3 * TTL, 4 * TTL)]),
        ("rising tokens", [FIRST, Hold(4, 3 * TTL, 4 * TTL)]),
        ("mutual exclusion", [FIRST, Hold(6, 0, 1.5 * TTL)]),
        ("mutual exclusion", [EXPIRED, Hold(6, 0, 0.9 * TTL)]),
        ("fencing", [attrs.evolve(FIRST, was_rejected=True)]),
    ],
)
def test_wrong_holds_are_rejected(name, holds):
    with rejects(name):
        check_holds(holds)


def test_the_resource_rejects_a_former_holder():
    resource, former, current = Resource(), Hold(5, 0, 0), Hold(6, 0, 0)
    for hold in (former, current, former, current):
        resource.use(hold)
    assert (former.was_rejected, current.was_rejected) == (True, False)


# --- queues ---------------------------------------------------------------------------------------

TASK = Task(1, Route.MESSAGE)
FAILED = Delivery(TASK, "#1", token=10, began=2)
FINISHED = Delivery(TASK, "#1", token=11, attempt=2, began=3, finished=4, acknowledged=5)
JOBS = {
    "puts": [Put(TASK, **done(0))],
    "deliveries": [FAILED, FINISHED],
    "letters": [],
    "noted": [1],
}


def test_correct_jobs_pass():
    assert check_jobs(**JOBS)["jobs finished that came by message"] == 1
    check_jobs(**JOBS | {"deliveries": [FAILED], "letters": [("#1", TASK)]})
    check_jobs([Put(TASK, began=0)], [], [], [])


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("at least once", {"deliveries": [], "noted": []}),
        ("at least once", {"deliveries": [FAILED]}),
        ("at least once", {"deliveries": [], "puts": [Put(TASK, began=0)]}),
        ("only what was put", {"puts": [Put(TASK, outcome="no effect")]}),
        ("only what was put", {"letters": [("#2", Task(2, Route.CALL))]}),
        ("atomicity", {"noted": []}),
        ("queued once", {"deliveries": [attrs.evolve(FAILED, id="#2"), FINISHED]}),
        ("rising tokens", {"deliveries": [attrs.evolve(FAILED, token=11), FINISHED]}),
        ("attempts", {"deliveries": [attrs.evolve(FINISHED, attempt=6)]}),
        ("done is final", {"deliveries": [FINISHED, attrs.evolve(FAILED, token=12)]}),
        ("done is final", {"letters": [("#1", TASK)]}),
    ],
)
def test_wrong_jobs_are_rejected(name, change):
    with rejects(name):
        check_jobs(**JOBS | change)


def test_a_queue_that_gives_up_healthy_jobs_is_rejected():
    tasks = [Task(number, Route.CALL) for number in range(3)]
    letters = [(f"#{task.number}", task) for task in tasks]
    with rejects("attempts"):
        check_jobs([Put(task, **done(0)) for task in tasks], [], letters, [])


def test_a_restored_queue_repeats_only_jobs_that_were_not_done_before_its_backup():
    again = attrs.evolve(FINISHED, token=10**15, acknowledged=math.inf)
    check_jobs(**JOBS | {"deliveries": [*deliveries_before([FINISHED], 4.5), again]})
    with rejects("done is final"):
        check_jobs(**JOBS | {"deliveries": [*deliveries_before([FINISHED], 5.5), again]})
    with rejects("at least once"):
        check_jobs(**JOBS | {"deliveries": deliveries_before([FINISHED], 3.5)})


# --- the database ---------------------------------------------------------------------------------

PAID, OVERDRAWN = Transfer(1, 0, 1, 60), Transfer(2, 0, 1, 50)
BEFORE, AFTER = (100, 100, 100, 100), (40, 160, 100, 100)
REQUESTS = [Request(PAID, **done(0, (0, AFTER))), Request(OVERDRAWN, **done(2, (1, ())))]
BOOKS = {"history": REQUESTS, "rows": [PAID], "final": (1, AFTER)}


def test_correct_books_pass():
    audit = Request(None, **done(4, (1, AFTER)))
    assert check_books(**BOOKS | {"history": [*REQUESTS, audit]})["database results"] == 3
    check_books([Request(PAID)], [PAID], (1, AFTER))
    check_books([Request(PAID)], [], (0, BEFORE))


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("exactly once", {"rows": []}),
        ("exactly once", {"rows": [PAID, PAID]}),
        ("exactly once", {"rows": [PAID, OVERDRAWN]}),
        ("exactly once", {"history": []}),
        ("constant total", {"final": (1, (40, 210, 100, 100))}),
        ("results", {"final": (1, BEFORE)}),
        ("results", {"history": [*REQUESTS, Request(None, **done(4, (1, BEFORE)))]}),
        ("results", {"history": [*REQUESTS, Request(None, **done(4, (2, AFTER)))]}),
        ("results", {"history": [*REQUESTS, Request(Transfer(3, 0, 1, 5), **done(4, (1, ())))]}),
        ("linearizability", {"history": [*REQUESTS, Request(None, **done(4, (0, BEFORE)))]}),
    ],
)
def test_wrong_books_are_rejected(name, change):
    with rejects(name):
        check_books(**BOOKS | change)


def test_increments_count_once_and_in_order():
    def history(*sums):
        return [Attempt(began=0), *(Attempt(**done(2 * n, each)) for n, each in enumerate(sums))]

    assert check_counts(history(1, 3), 3)["increments"] == 2
    for sums, total in (((1, 1), 2), ((1, 3), 2), ((1, 2), 4)):
        with rejects("exactly once"):
            check_counts(history(*sums), total)
    with rejects("linearizability"):
        check_counts(history(2, 1), 2)
