"""Objects without a cluster, whose entries a test applies by hand."""

import trioraft
from trioraft.replicated import Call, CallCodec, open_answer
from trioraft.replicated.exchange import PREFIX, Failure, resolve
from trioraft.wire import decode_value, encode_value


class Group:
    """One replica. It is rebuilt from a snapshot after every entry."""

    def __init__(self, id, kind):
        self.id, self.machine, self.index, self.time = id, kind(), 0, 1000.0

    @property
    def exchange(self):
        return self.machine._trioraft.exchange

    def apply(self, call):
        self.index += 1
        codec, context = CallCodec(), trioraft.ApplyContext(self.id, self.index, 1, 1, self.time)
        answer = self.machine.apply(codec.decode(codec.encode(call)), context)
        restored = type(self.machine)()
        restored.restore(decode_value(encode_value(each)) for each in self.machine.snapshot())
        assert restored.digest()() == self.machine.digest()()
        self.machine = restored
        return open_answer(answer, restored.declared_errors, call.name, self.id)

    def pack(self, name, *args):
        return Call(name, 1, self.machine._trioraft_methods[name].body.pack(args, {}))

    def call(self, name, *args):
        return self.apply(self.pack(name, *args))

    def entry(self, name, **arguments):
        return self.apply(Call(PREFIX + name, 1, arguments))

    def begin(self, key, *steps):
        """Each step is a group, a method name and its arguments."""
        plan = {}
        for group, *call in steps:
            plan.setdefault(group.id, []).append(CallCodec().encode(group.pack(*call)))
        return self.entry("begin", key=key, plan=[*map(list, sorted(plan.items()))], is_atomic=True)

    def fire(self):
        for id, timer in [*self.exchange.timers.earliest()]:
            call = CallCodec().encode(resolve(self.machine, timer.call))
            self.entry("fire", id=id, call=call, failure=None)

    def deliveries(self, target):
        """Return the arguments of the entries that deliver all unconfirmed messages."""
        channels, found = self.exchange.channels, []
        for key in channels.busy():
            channel = channels.channel(key)
            previous = channel.confirmed
            for sent in channels.pending(key) if channel.target == target.id else ():
                message, failure = decode_value(sent.payload), None
                if message[0] == "call":
                    call = resolve(target.machine, message[1])
                    if isinstance(call, Failure):
                        failure = [*call]
                    else:
                        message[1] = CallCodec().encode(call)
                found.append(
                    {"source": self.id, "birth": channel.birth, "key": key, "failure": failure}
                    | {"previous": [*previous], "position": [*sent[:2]], "message": message}
                )
                previous = sent[:2]
        return found

    def deliver(self, target):
        for each in self.deliveries(target):
            position = target.entry("deliver", **each)
            self.entry(
                "confirm", key=each["key"], birth=each["birth"], position=position, target=target.id
            )
