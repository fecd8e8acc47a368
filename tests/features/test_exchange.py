"""The entries of the exchange, applied by hand."""

import dataclasses

import pytest

import trioraft
from tests.support.exchange.kit import Account, Group, encode, settle
from trioraft import Replicated, command, migration
from trioraft.objects import Lock, Map, Queue
from trioraft.replicated import TRIAL, UPGRADE, Call, open_answer
from trioraft.replicated._results import condition_of
from trioraft.replicated.exchange import _entries, _exchange, _transactions, defer, resolve


@pytest.fixture
def groups():
    return Group(1, Account), Group(2, Account)


def test_messages_are_applied_once_and_in_order(groups):
    one, two = groups
    one.call("pay", 2, 5)
    one.call("pay", 2, -15)
    first, second = one.deliveries(two)
    assert [two.entry("deliver", **each)[0] for each in (second, first, first, second)] == [
        *(0, 1, 1, 2)
    ]
    assert two.machine.balance == 0


def test_a_failure_reaches_the_handler(groups):
    one, two = groups
    one.call("pay", 2, -11)
    one.deliver(two)
    two.deliver(one)
    one.fire()
    assert one.machine.failures == [(-11, "ValueError", "overdrawn")]


def test_a_failed_handler_is_not_reported_as_a_timer(groups):
    one, two = groups
    one.call("pay", 2, -11)
    one.call("add_later", "fee", 0, -11)
    one.machine.failures = None  # makes the handler raise
    settle(one, two)
    assert [each[1] for each in one.exchange.failures] == ["timer add()", "error handler note()"]


@pytest.mark.parametrize(
    ("method", "text"),
    [(Account.get, r"the query Account.get\(\)"), (Map.put_many, r"Map.put_many\(\), which is")],
)
def test_a_method_that_is_not_a_command_is_named(method, text):
    with pytest.raises(TypeError, match=f"pass a command, such as Shop.cancel, not {text}"):
        defer(method, (), {}, Account()._trioraft.state)


def test_a_timer_is_replaced_and_never_early(groups):
    one, _ = groups
    one.call("add_later", "bonus", 5, 1)
    one.call("add_later", "bonus", 9, 2)
    for seconds, balance in ((8, 10), (1, 12), (100, 12)):
        one.time += seconds
        for id, timer in [*one.exchange.timers.earliest()]:
            one.entry("fire", id=id, call=encode(resolve(one.machine, timer.call)), failure=None)
        assert one.machine.balance == balance


@pytest.mark.parametrize(("amount", "balances"), [(-4, (15, 6)), (-11, (10, 10))])
def test_all_steps_happen_or_none(groups, amount, balances):
    one, two = groups
    one.begin(7, (one, "add", 2), (one, "add", 3), (two, "add", amount))
    one.entry("tick")
    one.deliver(two)
    assert (one.machine.balance, two.machine.balance) == (10, 10)
    with pytest.raises(trioraft.VersionError, match="locked"):
        one.call("add", 1)
    two.deliver(one)
    one.deliver(two)
    assert (one.machine.balance, two.machine.balance) == balances
    one.call("add", 0)
    two.call("add", 0)
    assert one.machine.indexes == sorted({*one.machine.indexes})


def test_a_repeated_key_starts_no_second_transaction(groups):
    one, two = groups
    for _ in range(2):
        one.begin(7, (one, "add", 1), (two, "add", 2))
        one.begin(7, (one, "add", 1), (two, "add", 2))
        settle(one, two)
    assert (one.results(7), one.ask("get"), two.ask("get")) == ([11, 12], 11, 12)


def test_a_query_waits_only_for_the_lock_that_it_has_met(groups):
    one, two = groups
    for key in (7, 8):
        one.begin(key, (one, "add", 1), (two, "add", 1))
    after = ["trioraft/after", {"lock": one.lock.first, "name": "get", "arguments": {}}]
    assert condition_of(one.machine.query(after)) is not None
    one.deliver(two)
    two.deliver(one)
    assert one.lock.key == 8
    assert open_answer(one.machine.query(after), (), "get", 1) == 11


# --- trials ---------------------------------------------------------------------------------------


@dataclasses.dataclass
class Mail:
    to: list[str]


class Office(Replicated):
    mails: list[Mail]

    def __init__(self):
        self.mails = [Mail([])]

    @command
    def everything(self):
        self.mails[0].to.append("ada")
        self.added = True
        self.context.send(3, Queue[Mail].put, Mail(["ada"])).on_error(Office.everything)
        self.context.cancel_timer("old")
        self.context.set_timer("new", 5, Office.everything)
        self.context.notify("mail")

    @command
    def remind(self):
        self.context.set_timer("old", 5, Office.everything)

    @command
    def post(self):
        self.context.send(2, Queue[Mail].put, Mail(["ada"]))
        self.context.send(2, Queue.put, body={"to": ["bob"]})
        self.context.send(3, Map[Mail].put, "key", value=Mail(["eve"]))

    @command
    def flood(self, count):
        try:
            for _ in range(count):
                self.context.send(3, Queue.put, 1)
        except trioraft.BusyError:
            return "stopped"


class Saved(Office):
    def save(self):
        return [[self.mails[0].to, hasattr(self, "added")]]

    def load(self, records):
        to, has_added = next(records)
        self.__dict__ = {"mails": [Mail(to)], **({"added": True} if has_added else {})}

    def digest(self):
        return lambda: {"all": repr(vars(self)).encode()}


@pytest.mark.parametrize("kind", [Office, Saved])
def test_a_trial_leaves_no_trace(kind):
    office, account, topics = Group(1, kind), Group(2, Account), []
    office.machine._trioraft.replica.parking = type(
        "", (), {"notify": lambda *a: topics.append(a[2])}
    )()
    office.call("remind")
    office.begin(7, (office, "everything"), (account, "add", 1))

    def traces():
        exchange = office.exchange
        return vars(office.machine), [*exchange.timers.ids], exchange.channels.backlog

    assert traces() == ({"mails": [Mail([])]}, ["old"], 0)
    assert "mail" not in topics
    settle(office, account)
    assert traces() == ({"mails": [Mail(["ada"])], "added": True}, ["new"], 1)
    assert topics.count("mail") == 1


@pytest.mark.parametrize(
    ("raised", "expected"),
    [(KeyError, trioraft.TransactionAbortedError), (MemoryError, MemoryError)],
)
def test_a_state_that_cannot_be_copied_aborts_unless_the_cause_is_local(raised, expected):
    class Unsaved(Office):
        def save(self):
            raise raised

    def run():
        office.begin(7, (office, "remind"))
        office.results(7)

    office = Group(1, Unsaved, compare_every=1000)
    with pytest.raises(expected):
        run()


def test_a_trial_does_not_restart_the_age_of_a_lease():
    lock, now = Group(1, Lock), [0.0]
    lock.machine._trioraft.replica.clock = lambda: now[0]
    lock.call("_take", "door", "ada", 1, 10.0, [])
    now[0] = 100.0
    lock.begin(7, (lock, "_take", "gate", "bob", 2, 10.0, []))
    left = [next(lock.machine._trioraft_leases(name))[2] for name in ("door", "gate")]
    assert left == [12.5 - 100, 12.5]


def test_a_trial_that_overflows_a_backlog_fails_even_if_the_body_catches_that(monkeypatch):
    monkeypatch.setattr(_exchange, "MESSAGES_MAX", 2)
    office = Group(1, Office)
    office.begin(7, (office, "flood", 7))
    with pytest.raises(trioraft.BusyError):
        office.results(7)
    assert office.exchange.channels.backlog == 0


# --- built-in types -------------------------------------------------------------------------------


def test_typed_collections_are_targets():
    office, queue, store = Group(1, Office), Group(2, Queue), Group(3, Map)
    office.call("post")
    settle(office, queue, store)
    assert [queue.call("_take", key, 60.0)[1] for key in (1, 2)] == [
        {"to": ["ada"]},
        {"to": ["bob"]},
    ]
    assert store.ask("_find", "key")[0] == ({"to": ["eve"]}, 1)


def test_calls_that_run_in_one_entry_get_their_own_job_ids():
    queue, account = Group(1, Queue), Group(2, Account)
    queue.begin(7, *[(queue, "put", body) for body in "abc"], (account, "add", 1))
    for key in (8, 9):
        queue.wait_in_line(key, queue.pack("put", "d"))
    settle(queue, account)
    ids = [*queue.results(7)[:3], *queue.results(8), *queue.results(9), queue.call("put", "e")]
    numbers = [int(id[1:]) for id in ids]
    assert numbers == sorted({*numbers})
    assert queue.ask("counts")["waiting"] == 6


def test_a_watch_that_begins_during_a_transaction_sees_its_change():
    store, account = Group(1, Map), Group(2, Account)
    store.begin(7, (store, "put", "key", 1), (account, "add", 1))
    began = store.index
    settle(store, account)
    assert store.ask("_trioraft_version_at", 0, began) == 0
    assert store.ask("_trioraft_version_at", 0, store.index) == 1


def test_the_boundary_of_a_restore_waits_until_a_map_is_unlocked():
    store, account = Group(1, Map), Group(2, Account)
    store.begin(7, (store, "put", "key", 1), (store, "put_if", "key", 2, 1), (account, "add", 1))
    store.tick()
    store.index = 5000
    store.machine._trioraft_end_history(store.index, True)
    settle(store, account)
    assert store.results(7) == [1, 2, 11]
    assert store.ask("_find", "key")[0] == (2, 2)
    assert store.call("put", "other", 1) > 5000


# --- upgrades -------------------------------------------------------------------------------------


class Release1(Replicated):
    def __init__(self):
        self.items = []

    @command
    def put(self, item):
        self.items.append(item)

    @command
    def post(self, item):
        self.context.send(1, Release1.put, item)
        self.context.call_later(0, type(self).put, item)

    @command
    def fail(self):
        raise KeyError("a message")


class Release2(Release1):
    @command(version=2)
    def put(self, item, *, is_urgent):
        self.items.append(is_urgent)

    @put.version(1)
    def _put_1(self, item):
        self.items.append(item)

    @command(version=2)
    def post(self, item): ...

    @post.version(1)
    def _post_1(self, item):
        self.context.send(1, Release2.put, item)
        self.context.call_later(0, Release2.put, item)

    @command
    def fail(self):
        raise KeyError("another message")


def test_two_releases_of_a_class_agree():
    group = Group(1, Release1, other=Release2)
    group.call("post", 1)
    group.begin(7, (group, "fail"))
    settle(group)
    assert group.machine.items == [1, 1]


def mailer(*fields):
    """Return a release of a class whose messages and timers carry a record with these fields."""
    mail = dataclasses.make_dataclass("Mail", fields)

    class Mailer(Replicated):
        @command
        def put(self, item: list[mail]): ...

        @command
        def post(self, length: int):
            item = [mail("x" * length)]
            self.context.send(2, Mailer.put, item).on_error(Mailer.put, item=item)
            self.context.call_later(1, Mailer.put, item)

    return Mailer


def test_a_new_field_does_not_change_when_a_backlog_is_full():
    sizes = []
    for added in ([], [("signature", str, "s" * 100)]):
        group = Group(1, mailer(("text", str), *added), compare_every=1000)
        for length in range(900, 2200, 50):
            group.call("post", length)
        sizes.append((group.exchange.channels.backlog_bytes, group.exchange.timers.size))
        group.close("u#2", failure=None)
        assert group.exchange.channels.backlog_bytes == sizes[-1][0] > 26 * 1024
    assert sizes[0] == sizes[1]


class Migrating(Release1):
    @command(version=2)
    def put(self, item):
        self.renamed.append(item)

    @put.version(1)
    def _put_1(self, item):
        self.items.append(item)

    @migration(version=2)
    def _rename(self):
        self.context.call_later(0, Migrating.put, "migrated")
        self.renamed = self.items
        del self.items
        if "poison" in self.renamed:
            raise KeyError


def test_only_a_migration_that_takes_effect_keeps_its_timers():
    group, poisoned = Group(1, Migrating), Group(2, Migrating)
    group.apply(Call(UPGRADE, 2, {TRIAL: True}))
    assert group.exchange is None
    group.apply(Call(UPGRADE, 2, {}))
    settle(group)
    assert group.machine.renamed == ["migrated"]
    poisoned.call("post", "poison")
    poisoned.fire()
    with pytest.raises(trioraft.CommandFailedError):
        poisoned.apply(Call(UPGRADE, 2, {}))
    assert len(poisoned.exchange.timers) == 0


@pytest.mark.parametrize("is_in_line", [True, False])
def test_a_migration_that_overtakes_a_timer_or_message_does_not_make_it_fail(is_in_line):
    group, account = Group(1, Migrating), Group(2, Account)
    group.call("post", "late")
    [delivery], [(id, timer)] = group.deliveries(group), group.exchange.timers.earliest()
    call = encode(resolve(group.machine, timer.call))
    if is_in_line:
        group.begin(7, (group, "put", "first"), (account, "add", 1))
    group.wait_in_line(8, Call(UPGRADE, 2, {}))
    group.entry("deliver", **delivery)
    group.entry("fire", id=id, call=call, failure=None)
    group.deliver(account)
    account.deliver(group)
    settle(group, account)
    assert sorted(group.machine.renamed) == ["first"] * is_in_line + ["late", "late", "migrated"]
    assert group.exchange.failed == 0


# --- limits ---------------------------------------------------------------------------------------


class Echo(Replicated):
    @command
    def ping(self, to, hops):
        if hops:
            self.context.send(to, Echo.ping, self.context.group_id, hops - 1)


def test_two_groups_with_full_backlogs_still_drain(monkeypatch):
    monkeypatch.setattr(_exchange, "MESSAGES_MAX", 3)
    one, two = Group(1, Echo), Group(2, Echo)
    for group, other in ((one, two), (two, one)):
        for _ in range(3):
            group.call("ping", other.id, 3)
        with pytest.raises(trioraft.BusyError, match="3 undelivered"):
            group.call("ping", other.id, 3)
    settle(one, two)
    assert one.exchange.channels.backlog == two.exchange.channels.backlog == 0


@pytest.mark.parametrize(("limit", "value"), [("LINE_MAX", 4), ("LINE_BYTES_MAX", 90)])
def test_messages_leave_room_in_the_line_for_callers(groups, monkeypatch, limit, value):
    monkeypatch.setattr(_exchange, limit, value)
    one, two = groups
    one.begin(7, (one, "add", 0), (two, "add", 0))
    for _ in range(5):
        two.call("pay", 1, 1)
    assert [one.entry("deliver", **each)[0] for each in two.deliveries(one)] == [1, 2, 2, 2, 2]
    for key in range(10, 20):
        one.wait_in_line(key, one.pack("add", 0))
    settle(one, two)
    assert one.results(10) == [12]
    with pytest.raises(trioraft.BusyError):
        one.results(19)
    assert (one.machine.balance, one.exchange.line_bytes) == (15, 0)


def test_transactions_with_an_unreachable_group_do_not_pile_up(groups, monkeypatch):
    monkeypatch.setattr(_transactions, "LIBRARY_MESSAGES_MAX", 4)
    one, two = groups
    for key in range(5):
        one.begin(key, (one, "add", 1), (two, "add", 1))
        one.entry("abort", key=key, reason="too slow")
    assert len(one.exchange.channels.messages) == 4
    with pytest.raises(trioraft.TransactionAbortedError, match="has not accepted 4"):
        one.results(4)


def test_a_source_waits_while_its_failure_reports_pile_up(groups, monkeypatch):
    monkeypatch.setattr(_entries, "LIBRARY_MESSAGES_MAX", 8)
    one, two = groups
    for _ in range(3):
        one.call("pay", 2, -100)
    assert [two.entry("deliver", **each)[0] for each in one.deliveries(two)] == [1, 2, 2]
    settle(one, two)
    assert len(one.machine.failures) == 3


def test_old_outcomes_lose_their_results_and_then_their_keys(groups, monkeypatch):
    monkeypatch.setattr(_transactions, "_OUTCOMES_MAX", 4)
    monkeypatch.setattr(_transactions, "_OUTCOME_BYTES_MAX", 21)
    one, _ = groups
    for key in range(6):
        one.begin(key, (one, "add", 1))
    transactions = one.exchange.transactions
    assert [*transactions.outcomes] == [2, 3, 4, 5]
    assert [key for key in range(6) if transactions.outcome(key)] == [5]
    assert transactions.outcome_bytes == sum(map(len, transactions.outcomes.values()))


# --- closed channels, holds and deletion ----------------------------------------------------------


def test_closing_fails_the_messages_up_to_the_last_and_sends_the_rest_again(groups):
    one, two = groups
    one.call("pay", 2, 1)
    one.call("pay", 2, 2)
    one.close("u#2", last=1)
    settle(one, two)
    assert (one.machine.failures, two.machine.balance) == ([(1, "GroupNotFoundError", "gone")], 12)


@pytest.mark.parametrize("is_decision_lost", [True, False])
def test_a_prepare_from_a_closed_channel_locks_nothing_for_long(groups, is_decision_lost):
    one, two = groups
    one.begin(7, (one, "add", 1), (two, "add", 1))
    [late] = one.deliveries(two)
    one.close("l#2")
    if is_decision_lost:
        one.close("l#2")
    settle(one, two)
    two.entry("deliver", **late)
    assert bool(two.lock) == is_decision_lost
    settle(one, two)
    assert (one.ask("get"), two.ask("get")) == (10, 10)


def test_a_lost_commit_is_reported_and_can_be_settled(groups):
    one, two = groups
    one.begin(7, (one, "add", 1), (two, "add", 1))
    one.deliver(two)
    two.deliver(one)
    one.close("l#2")
    assert one.exchange.failures[0][1] == "commit of transaction 7 in group 2"
    assert two.entry("settle", key=7, is_committed=True)
    assert (one.ask("get"), two.ask("get")) == (11, 11)


def test_a_hold_keeps_messages_out_until_it_expires(groups):
    one, two = groups
    one.call("pay", 2, 1)
    two.entry("hold", id=1, seconds=5.0)
    for seconds, balance in ((4, 10), (1, 11)):
        two.time += seconds
        one.deliver(two)
        assert two.machine.balance == balance


@pytest.mark.parametrize("place", [0, 1])
def test_a_draining_group_takes_part_in_no_transaction(groups, place):
    one, two = groups
    assert groups[place].entry("drain", seconds=5.0)
    one.begin(7, (one, "add", 1), (two, "add", 1))
    settle(one, two)
    with pytest.raises(trioraft.TransactionAbortedError, match="being deleted"):
        one.results(7)
    groups[place].time += 5
    one.begin(8, (one, "add", 1), (two, "add", 1))
    one.deliver(two)
    assert not groups[place].entry("drain", seconds=5.0)


class Careless(Replicated):
    @trioraft.query
    def peek(self) -> None:
        self.context.send(2, Account.add, 1)

    @command
    def misaddress(self) -> None:
        self.context.send(-1, Account.add, 1)


def test_a_query_in_a_transaction_cannot_send():
    group = Group(1, Careless)
    assert b"peek() is a query" in group.begin(7, (group, "peek"))
    with pytest.raises(trioraft.CommandFailedError, match="a group id"):
        group.call("misaddress")
