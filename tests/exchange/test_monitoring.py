"""Timers, messages and locks in the status, `explain` and the metrics."""

import threading
import uuid
from contextlib import asynccontextmanager

import pytest
import trio

import trioraft
from tests.support.web.browser import open_browser
from tests.support.web.kit import ask, value_of
from trioraft import command
from trioraft.cli._group_list import group_lines
from trioraft.cli._pending import pending_lines
from trioraft.cli._status import status_lines
from trioraft.group import driver_of
from trioraft.manager import group_report, group_rows, node_report
from trioraft.manager._manager_base import parts_of
from trioraft.manager.service import _doubts
from trioraft.replicated import Call, CallCodec
from trioraft.replicated.exchange import _exchange, _letters, _summary
from trioraft.web._site import Site

SHOP, PEER, LOST = 1, 2, 3
RELEASE = threading.Event()


class Shop(trioraft.Replicated):
    declared_errors = (ValueError,)

    def __init__(self):
        self.count = 0

    @command
    def add(self) -> None:
        self.count += 1

    @command
    def fail(self) -> None:
        raise ValueError("the secret of a customer")

    @command
    def send(self, target: int | str) -> None:
        self.context.send(target, Shop.add)

    @command
    def fail_later(self, delay: float) -> None:
        self.context.call_later(delay, Shop.fail)


class SlowShop(Shop):
    blocking = True

    @command
    def hang(self) -> None:
        self.context.send(LOST, Shop.add)
        RELEASE.wait(30)


@asynccontextmanager
async def open_shops(kind=Shop):
    """Yield a node and the object of `SHOP`. The group `LOST` has no majority."""
    with trio.fail_after(300):
        async with trioraft.open_manager(
            node_id=1,
            cluster_id="shops",
            storage=trioraft.MemoryStorage(),
            transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
            addresses={1: "one:1", 2: "two:1"},
        ) as manager:
            shop = kind()
            for group_id, machine in ((SHOP, shop), (PEER, Shop())):
                await manager.add_group(group_id, machine, members={1})
                await machine.add()
            await manager.add_group(LOST, Shop(), members={1, 2})
            yield manager, shop


async def prepare(manager, key, number=1):
    """Lock `SHOP` for a transaction that `LOST` coordinates."""
    step = CallCodec().encode(Call("add", 1, {}))
    arguments = {"source": LOST, "birth": f"{number}@0", "key": "l#1", "failure": None}
    arguments |= {"previous": [0, 0], "position": [1, 1], "message": ["prepare", key, [step]]}
    await manager.get_group(SHOP).propose(Call("trioraft/deliver", 1, arguments))


def problems_of(manager, kind):
    return [each for each in node_report(manager)["problems"] if each["kind"] == kind]


def metrics_of(manager):
    lines = ask(Site(manager), "/metrics").body.decode().splitlines()
    pairs = (line.removeprefix("trioraft_").rpartition(" ") for line in lines if line[0] != "#")
    return {name: float(value) for name, _, value in pairs}


async def test_a_group_without_an_exchange_has_nothing_pending():
    async with open_shops() as (manager, _):
        await trio.sleep(2)
        assert manager.get_group(SHOP).status().pending is None
        assert node_report(manager)["pending"]["groups"] == []
        assert "timers" not in group_rows(manager)[0]
        assert driver_of(manager.get_group(SHOP)).pending is None
        with pytest.raises(trioraft.ConfigError, match="no messages or transactions"):
            await _doubts.settle(parts_of(manager), SHOP, 1, True)
        with pytest.raises(trioraft.ConfigError, match="of type int, not '1'"):
            await _doubts.settle(parts_of(manager), SHOP, "1", True)


async def test_timers_and_failures_are_shown_without_the_text_of_the_application():
    async with open_shops() as (manager, shop):
        for delay in (1, 900, 901):
            await shop.fail_later(delay)
        await shop.send(PEER)
        await trio.sleep(30)
        report = group_report(manager, SHOP)
        assert (report["trouble"]["kind"], report["trouble"]["answers"]) == ("dead-letters", True)
        assert [*pending_lines(report["pending"])] == [
            "2 pending timers",
            "1 dead letter",
            "1 unhandled failure, the latest first:",
            "  timer fail(): ValueError",
        ]
        [failure] = manager.get_group(SHOP).status().pending["failures"]
        assert "secret" in failure["text"]
        status = ask(Site(manager), "/status")
        assert b"secret" not in status.body
        assert "timers     2 pending" in [*status_lines(value_of(status))]
        head, first, *_ = group_lines(group_rows(manager))
        assert (head.split()[-3:-1], first.split()[-7:-5]) == (["timers", "messages"], ["2", "0"])
        metrics = metrics_of(manager)
        assert (metrics["timers_pending"], metrics["unhandled_failures"]) == (2, 1)


async def test_a_delivery_becomes_a_problem_when_it_is_stuck():
    async with open_shops() as (manager, shop):
        await shop.send(LOST)
        await trio.sleep(10)
        await shop.send(LOST)  # sending is not progress
        assert not problems_of(manager, "delivery")
        await trio.sleep(15)
        assert SHOP in [row["group"] for row in group_rows(manager, troubled=True)]
        [problem] = problems_of(manager, "delivery")
        assert problem["title"] == "Group 1 cannot deliver messages"
        [channel] = group_report(manager, SHOP)["pending"]["channels"]
        assert (channel["target"], channel["messages"], round(channel["age"])) == (LOST, 2, 25)
        assert channel["error"] in problem["text"]
        metrics = metrics_of(manager)
        assert metrics['group_undelivered_messages{group="1",name="",target="3"}'] == 2
        assert metrics["undelivered_age_seconds"] == channel["age"]


async def test_one_long_lock_is_a_problem_and_many_brief_ones_are_not():
    async with open_shops() as (manager, shop):
        group = manager.get_group(SHOP)
        for key in range(1, 4):
            await prepare(manager, key, key)
            await trio.sleep(15)
            assert group.explain() is None
            assert await _doubts.settle(parts_of(manager), SHOP, key, False)
        await prepare(manager, 255, 4)
        await trio.sleep(26)
        assert group_rows(manager, troubled=True)[0]["trouble"]["kind"] == "locked"
        assert group.explain().startswith(
            "transaction 00000000000000ff has locked the group for 26 s, and waits for the"
            " decision of group 3"
        )
        labels = 'awaited="3",group="1",name="",waits_for="decision"'
        assert round(metrics_of(manager)[f"group_lock_age_seconds{{{labels}}}"]) == 26
        assert await _doubts.settle(parts_of(manager), SHOP, 255, True)
        assert (group.explain(), shop.count) == (None, 2)


async def test_a_full_backlog_and_the_timer_behind_it_are_problems(monkeypatch):
    monkeypatch.setattr(_exchange, "MESSAGES_MAX", 3)
    monkeypatch.setattr(_exchange, "LINE_MAX", 1)
    async with open_shops() as (manager, shop):
        for delay in (5, 6):
            await shop.fail_later(delay)
        for _ in range(3):
            assert not problems_of(manager, "backlog")
            await shop.send(LOST)
        await trio.sleep(2)
        [problem] = problems_of(manager, "backlog")
        assert "commands that send get BusyError" in problem["text"]
        await prepare(manager, 1)
        await trio.sleep(30)
        assert "the first timer is overdue by 26 s" in manager.get_group(SHOP).status().warnings[-1]
        assert round(metrics_of(manager)["timer_overdue_seconds"]) == 26


async def test_lists_of_channels_are_bounded(monkeypatch):
    monkeypatch.setattr(_summary, "CHANNELS_MAX", 2)
    monkeypatch.setattr(_doubts, "_ENDS_MAX", 2)
    async with open_shops() as (manager, shop):
        await shop.send(PEER)
        await trio.sleep(1)
        for target in range(10, 15):
            await shop.send(target)
        *channels, rest = pending_lines(manager.get_group(SHOP).status().pending)
        assert (len(channels), rest) == (2, "3 undelivered messages in other channels")
        await prepare(manager, 1)
        ends, after = [], []
        while page := await _doubts.list_channel_ends(parts_of(manager), *after):
            assert len(page) <= 2
            ends += [(group_id, end.split()[-1]) for group_id, _, end, _ in page]
            after = page[-1][0], page[-1][2]
        sent = ["l#3", *(f"u#{target}" for target in range(10, 15)), "u#2"]
        assert ends == [(SHOP, "l#1"), *((SHOP, key) for key in sent), (PEER, "u#2")]


@pytest.mark.real
async def test_a_blocking_object_is_read_only_between_commands():
    RELEASE.clear()
    async with open_shops(SlowShop) as (manager, shop), trio.open_nursery() as nursery:
        group = manager.get_group(SHOP)
        nursery.start_soon(shop.hang)
        while not (
            shop._trioraft.state.exchange and shop._trioraft.state.exchange.channels.backlog
        ):
            await trio.sleep(0.001)
        try:
            assert [group.status().pending["messages"] for _ in range(3)] == [0, 0, 0]
        finally:
            RELEASE.set()
        row, lost = await _doubts.pending_groups(parts_of(manager))
        assert (lost["group"], lost["leader"]) == (LOST, None)
        assert row["channels"][0]["messages"] == 1


@pytest.mark.slow
@pytest.mark.processes
async def test_the_page_shows_what_a_group_waits_for_as_text():
    name = "<img src=x onerror=alert(1)>" + "x" * 80
    async with open_browser() as browser, open_shops() as (manager, shop):
        await shop.fail_later(0)
        await shop.fail_later(900)
        while not manager.get_group(SHOP).status().pending["failed"]:
            await trio.sleep(0.01)
        await shop.send(name)
        await prepare(manager, 255)
        await browser.resize(390)
        async with trioraft.open_http(manager, "127.0.0.1:0") as url:
            await browser.go(url)
            await browser.wait_text(f"1 message to group {name!r}, the oldest for")
            await browser.wait_text("00000000000000ff, which waits for the decision of group 3")
            await browser.wait_text("1 timer, 2 undelivered messages, 1 lock, 1 unhandled failure")
            await browser.wait_text("1 unhandled failure, 1 dead letter")
            assert await browser.evaluate("document.documentElement.scrollWidth") <= 390
            assert await browser.evaluate("document.images.length") == 0
            assert not browser.complaints


async def test_dead_letters_are_a_warning_until_they_are_resolved(monkeypatch, caplog):
    monkeypatch.setattr(_letters, "LETTERS_MAX", 2)
    async with open_shops() as (manager, shop):
        for _ in range(3):
            await shop.fail_later(1)
        await trio.sleep(5)
        [problem] = problems_of(manager, "dead-letters")
        assert (problem["severity"], problem["title"]) == ("warning", "Group 1 has dead letters")
        for fact in ("2 dead letters", "dropped 1", "`trioraft dead-letters 1`"):
            assert fact in problem["text"]
        line = "letters    2 dead letters, and 1 dropped at the limit; see group 1"
        assert line in [*status_lines(node_report(manager))]
        metrics = metrics_of(manager)
        assert (metrics["dead_letters"], metrics["dead_letters_dropped"]) == (2, 1)
        assert "is kept as dead letter" in caplog.text
        assert "was dropped at the limit (1 so far)" in caplog.text

        await manager.drop_dead_letters(SHOP, "all")
        await trio.sleep(5)
        assert manager.get_group(SHOP).status().warnings == ()
        assert not problems_of(manager, "dead-letters")
        metrics = metrics_of(manager)
        assert (metrics["dead_letters"], metrics["dead_letters_dropped"]) == (0, 1)


class StrictShop(Shop, strict=True):
    pass


@pytest.mark.parametrize("kind", [Shop, StrictShop])
async def test_a_full_backlog_names_the_dead_letters_that_fill_it(monkeypatch, kind):
    monkeypatch.setattr(_exchange, "TIMERS_MAX", 3)
    async with open_shops(kind) as (manager, shop):
        for delay in (0, 0, *[900] * (1 if kind is StrictShop else 3)):
            await shop.fail_later(delay)
            await trio.sleep(2)
        [problem] = problems_of(manager, "backlog")
        assert ("2 dead letters" in problem["text"]) == (kind is StrictShop)
        assert ("trioraft dead-letters 1" in problem["text"]) == (kind is StrictShop)


async def test_an_unavailable_participant_is_shown():
    async with open_shops() as (manager, shop):
        plan = [[id, [CallCodec().encode(Call("add", 1, {}))]] for id in (SHOP, LOST)]
        begin = Call("trioraft/begin", 1, {"key": 1, "plan": plan, "is_atomic": True})
        await manager.get_group(SHOP).propose(begin)
        await trio.sleep(15)
        pending = group_report(manager, SHOP)["pending"]
        assert [(each["group"], round(each["age"])) for each in pending["unavailable"]] == [(3, 5)]
        assert next(pending_lines(pending)).startswith("group 3 has been unavailable for 5 s")
        lines = status_lines(node_report(manager))
        assert any("1 unavailable participant; see group 1" in line for line in lines)
        assert metrics_of(manager)["participants_unavailable"] == 1


async def test_the_report_of_an_older_node_is_formatted():
    async with open_shops() as (manager, shop):
        await shop.fail_later(0)
        await trio.sleep(2)
        report = node_report(manager)
        for pending in (report["pending"], *report["pending"]["groups"]):
            for key in ("dead_letters", "dropped", "unavailable"):
                del pending[key]
        assert "failures   1 without a handler; see group 1" in [*status_lines(report)]
        assert next(pending_lines(pending)).startswith("1 unhandled failure")


async def test_a_report_does_not_quote_an_argument_that_was_rejected():
    class Typed(Shop, strict=True):
        @command
        def fail_later(self, delay: uuid.UUID) -> None:
            pass

    class Sender(Shop):
        @command
        def leak(self) -> None:
            self.context.send(4, Shop.fail_later, "a secret")

    async with open_shops(Sender) as (manager, shop):
        await manager.add_group(4, Typed(), members={1})
        await shop.leak()
        await trio.sleep(5)
        assert "a secret" in manager.get_group(SHOP).status().pending["failures"][0]["text"]
        assert "a secret" not in str([node_report(manager), group_report(manager, SHOP)])
