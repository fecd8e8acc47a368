"""Advice for a placed group never suggests changing its members: placement would revert that."""

from __future__ import annotations

import random
import re

import pytest

from tests.support import ROOT
from tests.support.core.harness import make_leader
from tests.support.manager.placement import Jobs, placing
from tests.support.sources import SOURCES, messages
from trioraft import GroupExistsError
from trioraft._types import PLACED_IDS, Member
from trioraft.core import Configuration, Durable, GroupConfig, Raft
from trioraft.core._election import why_no_leader
from trioraft.core._membership import _on_distant_term, _rejoin_message

BY_HAND = re.compile(
    r"change_membership|change-members|change (its|their|the) members", re.IGNORECASE
)

AUDITED = {
    "cli/_recovery/_text.py": 1,  # only if a numbered group was recovered
    "core/_election.py": 1,  # tested below
    "core/_membership.py": 2,  # tested below
    "manager/_fence.py": 1,  # only on a node without placement
    "manager/_replicas.py": 2,  # one is tested below; `add_group` rejects the ids of placed groups
    "manager/_operations.py": 1,  # only if a numbered group is listed
    "manager/placement/_decommission.py": 1,  # only for numbered groups
}
"""How many messages with such advice each module has. Check a new one before you list it."""


def test_all_such_advice_is_audited() -> None:
    found = {
        path.relative_to(ROOT / "trioraft").as_posix(): sum(
            " " in text and bool(BY_HAND.search(text)) and "membership of" not in text
            for _, text in messages(source)
        )
        for path in SOURCES
        if BY_HAND.search(source := path.read_text())
    }
    assert {name: count for name, count in found.items() if count} == AUDITED


@pytest.mark.parametrize("group_id", [7, PLACED_IDS[0], PLACED_IDS[1]])
def test_the_core_advises_it_only_for_numbered_groups(group_id: int) -> None:
    joining = Raft(
        Member(3),
        Configuration(()),
        Durable(),
        config=GroupConfig(),
        timing=make_leader()[0].timing,
        random=random.Random(0),
        liveness={},
        now=0,
        awaits_number=True,
        group_id=group_id,
    )
    texts = [why_no_leader(joining, 0), _rejoin_message(joining, 3)]
    _on_distant_term(joining, Member(1), 1 << 60, 0)
    texts.append(joining.mismatch_with(1, 0))
    assert [bool(BY_HAND.search(text)) for text in texts] == [group_id == 7] * 3


async def test_removing_a_placed_replica_is_rejected_with_other_advice() -> None:
    async with placing(3) as cluster:
        group = await cluster.nodes[1].up.create_group("jobs", Jobs)
        with pytest.raises(GroupExistsError, match="decommission or drain the node first"):
            await cluster.nodes[1].up.remove_group(group.id)
