"""Objects without a cluster, whose entries a test applies by hand."""

import trioraft
from trioraft import command, query
from trioraft.replicated import LIBRARY_PREFIX, QUERY_STEP, Call, CallCodec, Query, open_answer
from trioraft.replicated.exchange import (
    LETTERS_LEVEL,
    PREFIX,
    MessageFailure,
    ReturnAddress,
    resolve,
)
from trioraft.wire import decode_value, encode_value


class Account(trioraft.Replicated):
    declared_errors = (ValueError,)

    def __init__(self):
        self.balance, self.indexes, self.failures = 10, [], []

    @command
    def add(self, amount: int) -> int:
        self.indexes.append(self.context.index)
        self.balance += amount
        if self.balance < 0:
            raise ValueError("overdrawn")
        return self.balance

    @command
    def pay(self, to: int, amount: int) -> None:
        self.context.send(to, Account.add, amount).on_error(Account.note, amount)

    @command
    def note(self, amount: int) -> None:
        self.failures.append((amount, *self.context.failure))

    @command
    def add_later(self, name: str, delay: float, amount: int) -> None:
        self.context.set_timer(name, delay, Account.add, amount)

    @query
    def get(self) -> int:
        return self.balance


def restored(machine, kind=None):
    """Return a new object with the state of a snapshot of `machine`."""
    twin = (kind or type(machine))()
    twin.restore(decode_value(encode_value(each)) for each in machine.snapshot())
    return twin


def encode(call):
    return CallCodec().encode(call)


def settle(*groups):
    """Do the work of all couriers, until there is none."""
    for _ in range(100):
        before = [group.index for group in groups]
        for source in groups:
            source.tick()
            source.fire()
            for target in groups:
                source.deliver(target)
        if before == [group.index for group in groups]:
            return
    raise AssertionError("the groups make no progress")


class Group:
    """Two replicas, which must agree. The second is rebuilt from a snapshot before an entry,
    and may run another release of the class.
    """

    def __init__(self, id, kind, other=None, compare_every=1):
        self.id, self.machine, self.index, self.time = id, kind(), 0, 1000.0
        self.other, self.compare_every, self.log = other, compare_every, []

    @property
    def exchange(self):
        return self.machine._trioraft.state.exchange

    @property
    def lock(self):
        return self.exchange and self.exchange.transactions.locked()

    def apply(self, call):
        self.index += 1
        context = trioraft.ApplyContext(self.id, self.index, 1, 1, self.time)
        self.log.append((call, context))
        payload, twin = encode(call), None
        if self.index % self.compare_every == 0:
            twin = restored(self.machine, self.other)
            twin._trioraft.state.level = self.machine._trioraft.state.level
        answer = self.machine.apply(CallCodec().decode(payload), context)
        if twin is not None:
            assert twin.apply(CallCodec().decode(payload), context) == answer or self.other
            assert twin.digest()() == self.machine.digest()(), "the replicas have diverged"
        return open_answer(answer, self.machine.declared_errors, call.name, self.id)

    def pack(self, name, *args):
        methods = self.machine._trioraft_methods
        method = methods.get(name) or methods[LIBRARY_PREFIX + name]
        version = method.in_use(self.machine.version_in_use)
        arguments = method.bodies[version].pack(args, {})
        return Call(method.name, QUERY_STEP if isinstance(method, Query) else version, arguments)

    def call(self, name, *args):
        return self.apply(self.pack(name, *args))

    def ask(self, name, *args):
        call = self.pack(name, *args)
        return open_answer(self.machine.query([call.name, call.arguments]), (), name, self.id)

    def entry(self, name, **arguments):
        return self.apply(Call(PREFIX + name, 1, arguments))

    def begin(self, key, *steps):
        """Each step is a group, a method name and its arguments."""
        plan = {}
        for group, *call in steps:
            plan.setdefault(group.id, []).append(encode(group.pack(*call)))
        return self.entry("begin", key=key, plan=[*map(list, sorted(plan.items()))], is_atomic=True)

    def wait_in_line(self, key, call):
        return self.entry("begin", key=key, plan=[[self.id, [encode(call)]]], is_atomic=False)

    def results(self, key):
        """Return the results of a transaction, or raise its error."""
        _, answers = decode_value(self.exchange.transactions.outcome(key))
        declared = self.machine.declared_errors
        return [open_answer(one, declared, "step", self.id) for each in answers for one in each]

    def tick(self):
        while self.exchange and self.exchange.needs_tick:
            self.entry("tick")

    def close(self, key, failure=("GroupNotFoundError", "gone"), **options):
        birth = self.exchange.channels.channel(key).birth
        return self.entry("close", key=key, birth=birth, failure=failure and [*failure], **options)

    def fire(self):
        for id, timer in [*self.exchange.timers.earliest()] if self.exchange else ():
            if timer.due <= self.time:
                self.entry(
                    "fire", id=id, call=encode(resolve(self.machine, timer.call)), failure=None
                )

    def deliveries(self, target):
        """Return the arguments of the entries that deliver all unconfirmed messages."""
        if self.exchange is None:
            return []
        channels, found = self.exchange.channels, []
        for key in channels.busy():
            channel = channels.channel(key)
            previous = channel.confirmed
            for sent in channels.pending(key) if channel.target == target.id else ():
                message, failure = decode_value(sent.payload), None
                if message[0] == "call":
                    call = resolve(target.machine, message[1])
                    if message[2] is None and self.exchange.has_letters:
                        is_failed = isinstance(call, MessageFailure)
                        is_needed = (
                            is_failed or target.machine._trioraft.state.level < LETTERS_LEVEL
                        )
                        kept = message[1] if is_needed else None
                        message[2] = ReturnAddress(channel.target, kept, not is_failed).encode()
                    if isinstance(call, MessageFailure):
                        failure = [*call]
                    else:
                        message[1] = encode(call)
                found.append(
                    {"source": self.id, "birth": channel.birth, "key": key, "failure": failure}
                    | {"previous": [*previous], "position": [*sent[:2]], "message": message}
                )
                previous = sent[:2]
        return found

    def deliver(self, target):
        for each in self.deliveries(target):
            self.confirm(target, each, target.entry("deliver", **each))

    def confirm(self, target, delivery, position):
        place = {"key": delivery["key"], "birth": delivery["birth"]}
        self.entry("confirm", **place, position=position, target=target.id)
