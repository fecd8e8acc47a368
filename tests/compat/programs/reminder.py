"""One node with a group that sets a timer, and one that does not.

reminder.py BASE create  uses the first group without a timer
reminder.py BASE set     sets the timer
reminder.py BASE count   uses only the other group, as a release without timers can
reminder.py BASE wait    waits for the timer without opening its group
"""

import json
import sys

import trio

import trioraft as tr
from trioraft.objects import Counter


class Reminder(tr.Replicated):
    def __init__(self) -> None:
        self.is_due = False

    @tr.command
    def set(self) -> None:
        self.context.call_later(0.3, Reminder.remind)

    @tr.command
    def remind(self) -> None:
        self.is_due = True


async def main(base: str, action: str) -> None:
    async with tr.open_manager(
        node_id=1,
        cluster_id="c",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=base)),
        transport=tr.MemoryTransport(tr.MemoryNetwork()),
        config=tr.MultiRaftConfig(heartbeat_interval=0.02, election_timeout=0.2),
        machine_factory=lambda group_id: Reminder() if group_id == 1 else Counter(),
    ) as manager:
        if action == "set":
            await (await manager.add_group(1, members={1})).machine.set()
        elif action == "create":
            await (await manager.add_group(1, members={1})).machine.remind()
        elif action == "count":
            await (await manager.add_group(2, members={1})).machine.add(1)
        else:
            while 1 not in manager.groups or not manager.groups[1].machine.is_due:
                await trio.sleep(0.02)
            await trio.sleep(0.3)  # for the node to open any other group
        print(json.dumps(sorted(manager.groups)))


trio.run(main, *sys.argv[1:])
