"""`docs/groups.md` works as printed."""

import shlex

import pytest

from tests.support.pages import blocks

PAGE = "docs/groups.md"


@pytest.mark.processes
def test_the_page_runs_as_printed(reader):
    def nodes_of_prices():
        return reader.run("print(*(await cluster.list_groups())[-1].nodes)").split()

    reader.follow(PAGE, end="## Removing a node")
    # The reader skips shell blocks. These grow the group, shrink it, and rebalance.
    for block, count in zip(blocks("groups.md", "sh")[1:4], (4, 3, 3), strict=True):
        for line in block.code.splitlines():
            reader.terminal.run("-m", *shlex.split(line))
        assert len(nodes_of_prices()) == count
    reader.follow(PAGE, start="## Removing a node")
    assert nodes_of_prices() == ["1", "2", "3"]
    assert reader.run("print(await prices.get('tea'))") == "4\n"
    assert reader.compared == 3
