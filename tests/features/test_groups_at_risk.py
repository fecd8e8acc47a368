"""What an operator is told while a node is down."""

from __future__ import annotations

from importlib import metadata

import trio

from tests.support.manager.census import all_well, create, problems
from tests.support.manager.placement import placing
from trioraft.cli._group import explain_text
from trioraft.cli._group_list import group_lines
from trioraft.cli._status import status_lines
from trioraft.manager import group_report, group_rows, node_report


async def test_groups_are_at_risk_while_one_of_three_nodes_is_down() -> None:
    async with placing(3) as cluster:
        group, first = await create(cluster), cluster.nodes[1].up
        await cluster.crash(3)
        await trio.sleep(15)
        status = "\n".join(status_lines(node_report(first)))
        assert f"trioraft {metadata.version('trioraft')}" in status
        assert "2 groups still serve without it, but one more failure" in status
        assert "2 at risk" in status
        assert [each["kind"] for each in problems(cluster.nodes[1])] == ["node"]
        report = group_report(first, group.id)
        assert (report["trouble"], report["at_risk"]["nodes"]) == (None, [3])
        assert "serves without node 3, but one more failure" in explain_text(report)
        _, _, row, _, reason = group_lines(group_rows(first))
        assert row.endswith("at risk")
        assert "one more failure" in reason

        await cluster.start(3)
        await all_well(cluster)
        assert node_report(first)["groups"]["at_risk"] == 0
        assert explain_text(group_report(first, group.id)) == "group 'jobs' is healthy"
