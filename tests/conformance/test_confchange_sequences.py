"""Sequences of configuration transitions.

The tables use single changes (``v2`` makes node 2 a voter), which `target_after` translates to
targets. Only the member sets are compared: this leader starts probing a new member at its last
index plus one, unlike the tables' tracker.
"""

from __future__ import annotations

import pytest

from tests.support.conformance.configurations import SETS, target_after
from tests.support.conformance.tables import Case, table
from trioraft._errors import ChangeRefusedError
from trioraft._types import EntryId
from trioraft.core import Configuration
from trioraft.core._configuration import enter_joint, leave_joint, simple


def take_step(configuration: Configuration, step: Case, added_by: EntryId) -> Configuration:
    if step["op"] == "leave_joint":
        return leave_joint(configuration, added_by)
    target = target_after(configuration, step["changes"])
    return {"simple": simple, "enter_joint": enter_joint}[step["op"]](
        configuration, target, added_by
    )


@table("confchange_sequences", "peer_sequences")
def test_sequence(case: Case) -> None:
    configuration = Configuration(())
    for step in case["steps"]:
        expect, added_by = step["expect"], EntryId(1, step["last_index"] + 1)
        if not expect["ok"]:
            with pytest.raises(ChangeRefusedError) as refused:
                take_step(configuration, step, added_by)
            assert refused.value.kind == expect["why"], step
            continue
        before, configuration = configuration, take_step(configuration, step, added_by)
        assert {name: sorted(getattr(configuration, name)) for name in SETS} == {
            name: expect[name] for name in SETS
        }, step
        # Our equivalent of the table's "a member that stays keeps its progress": it keeps its
        # replica number, and only new members get a new one.
        for node_id in configuration.members():
            assert configuration.replicas[node_id] == before.replicas.get(node_id, added_by), step
