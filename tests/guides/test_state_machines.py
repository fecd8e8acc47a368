"""The log reader of `docs/state_machines.md`. The rest of that page runs as a doctest."""

import pytest
import trio

import trioraft
from tests.support.pages import nodes, run


class Total(trioraft.StateMachine):
    value = 0

    def apply(self, command, context):
        self.value += command

    def query(self, query):
        return self.value

    def snapshot(self):
        return iter([self.value])

    def restore(self, records):
        (self.value,) = records


@pytest.mark.parametrize(("is_compacted", "expected"), [(False, [3, 7, 12]), (True, [7, 12])])
async def test_the_reader_counts_each_command_once(is_compacted, expected):
    follow = (await run("state_machines.md", {"trioraft": trioraft}))["follow"]
    async with nodes(group_config=trioraft.GroupConfig(keep_entries=0)) as (managers, _):
        group = await managers[1].add_group(7, Total(), members={1})
        await group.propose(3)
        if is_compacted:
            await group.snapshot()
        await group.propose(4)
        values = []
        with trio.move_on_after(2):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(follow, group, values.append)
                await trio.sleep(1)
                await group.propose(5)
        assert values == expected
